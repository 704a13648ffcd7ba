/* A library for QEMU that fills the upper half of a guest's memory with random bytes, as fast as the host can.
 *
 * It stands in for a processor of a KVM guest: its thread is named like one, writes through QEMU's page tables, is
 * suspended with QEMU, and rests while the VM is paused.
 * It writes while the file TRIGGER exists. The guest must not use that memory. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <pthread.h>
#include <signal.h>
#include <stdbool.h>
#include <stdint.h>
#include <stdio.h>
#include <string.h>
#include <unistd.h>

enum { PAGE_WORDS = 512, PAGES_PER_CHECK = 64 };

static bool (*is_running)(void);

static bool find_memory(uintptr_t *start, uintptr_t *end) {
    FILE *maps = fopen("/proc/self/maps", "r");
    char line[512];
    bool is_found = false;
    while (!is_found && fgets(line, sizeof line, maps)) {
        is_found = strstr(line, "sustain-ram") && sscanf(line, "%lx-%lx", start, end) == 2;
    }
    fclose(maps);
    return is_found;
}

static void *write_pages(void *unused) {
    uintptr_t start;
    uintptr_t end;
    while (!find_memory(&start, &end)) {
        usleep(100000);
    }
    pthread_setname_np(pthread_self(), "CPU 1/native");
    uint64_t *half = (uint64_t *)(start + (end - start) / 2);
    /* The firmware's tables are in the last megabyte. */
    uint64_t pages = ((end - start) / 2 - (1 << 20)) / (8 * PAGE_WORDS);
    uint64_t state = 1;
    for (uint64_t count = 0;; count++) {
        while (count % PAGES_PER_CHECK == 0 && access(TRIGGER, F_OK) != 0) {
            usleep(10000);
        }
        while (!is_running()) {
            usleep(20);
        }
        for (int word = 0; word < PAGE_WORDS; word++) {
            state = state * 6364136223846793005 + 1;
            half[count % pages * PAGE_WORDS + word] = state ^ state >> 32;
        }
    }
    return unused;
}

__attribute__((constructor)) static void start_writer(void) {
    is_running = dlsym(RTLD_DEFAULT, "runstate_is_running");
    if (is_running) {
        /* QEMU expects its own threads to receive its signals. */
        sigset_t all;
        sigset_t before;
        pthread_t thread;
        sigfillset(&all);
        pthread_sigmask(SIG_SETMASK, &all, &before);
        pthread_create(&thread, NULL, write_pages, NULL);
        pthread_sigmask(SIG_SETMASK, &before, NULL);
    }
}
