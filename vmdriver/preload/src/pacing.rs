//! Makes the thread of a virtual processor sleep when it has used up its [`Quota`] of page faults.
//!
//! Timers interrupt the thread with a signal, also inside KVM, and the handler sleeps. The limit therefore does not
//! depend on when the host schedules the driver, and it delays neither QEMU's devices nor the other processors.

#![allow(unsafe_code, reason = "timers and signals have no safe wrapper")]

use std::ffi::{c_int, c_void};
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::ptr::null_mut;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use crate::budget::{Budget, Step};
use crate::libc;
use crate::quota::{QUOTA_BYTES, Quota, SLEPT_OFFSET, VARIABLE};

/// A real-time signal that neither QEMU nor the C library uses.
const SIGNAL: c_int = 50;

/// A busy processor is checked at least once in the time of this many pages, or at each tick of the host's kernel.
const BUSY_CHECK_PAGES: u32 = 1_024;

/// The least time that a guest needs to fault on a page and to fill it.
const PAGE_TIME_MIN: Duration = Duration::from_nanos(2_500);

/// The microseconds for which all processors have slept.
static SLEPT_US: AtomicU64 = AtomicU64::new(0);

/// The state of one thread, which only its signal handler uses.
struct Pacer {
    quotas: File,
    budget: Budget,
    started: Instant,
    /// The timer that ends each [`Step::Run`].
    timer: *mut c_void,
}

/// Whether QEMU gives this name to the thread of a virtual processor, as in `CPU 0/KVM` and `ALL CPUs/TCG`.
pub(crate) fn is_processor(name: &[u8]) -> bool {
    name.starts_with(b"CPU ") || name.starts_with(b"ALL CPUs/")
}

/// Paces the calling thread from now on. After a failure the thread runs freely, and the driver can still suspend QEMU.
pub(crate) fn start() -> Option<()> {
    let quotas = File::options().read(true).write(true).open(std::env::var_os(VARIABLE)?).ok()?;
    let page_time = page_time();
    let pacer = Pacer { quotas, budget: Budget::new(page_time), started: Instant::now(), timer: null_mut() };
    let pacer = Box::into_raw(Box::new(pacer));
    let timer = create_timer(libc::CLOCK_MONOTONIC, pacer)?;
    // This timer costs an idle processor nothing, and notices when one that is not watched begins to work.
    let busy_timer = create_timer(libc::CLOCK_THREAD_CPUTIME_ID, pacer)?;
    let mut signals: libc::SignalSet = [0; 16];
    signals[0] = 1 << (SIGNAL - 1);
    let flags = libc::SA_SIGINFO | libc::SA_RESTART;
    let action = libc::SignalAction { handler: on_timer, mask: signals, flags, restorer: 0 };
    // SAFETY: the pacer is never freed, and no timer runs yet. The other pointers are valid during the calls.
    unsafe {
        (*pacer).timer = timer;
        if libc::sigaction(SIGNAL, &raw const action, null_mut()) != 0 {
            return None;
        }
        libc::pthread_sigmask(libc::SIG_UNBLOCK, &raw const signals, null_mut());
    }
    let interval = page_time * BUSY_CHECK_PAGES;
    arm(timer, interval, Duration::ZERO);
    arm(busy_timer, interval, interval);
    Some(())
}

/// Estimates the time of a guest's page from that of a few system calls. On a slow or emulated host, checks at a fixed
/// interval would leave the guest no time.
fn page_time() -> Duration {
    let measure = |_| {
        let began = Instant::now();
        for _ in 0..8 {
            libc::thread_faults();
        }
        began.elapsed()
    };
    (0..32).map(measure).min().unwrap_or_default().max(PAGE_TIME_MIN)
}

/// Creates a timer whose signal goes to the calling thread, and carries its pacer.
fn create_timer(clock: c_int, pacer: *mut Pacer) -> Option<*mut c_void> {
    let event = libc::SignalEvent {
        value: pacer.cast(),
        signal: SIGNAL,
        notify: libc::SIGEV_THREAD_ID,
        thread: libc::gettid(),
        padding: [0; 11],
    };
    let mut timer = null_mut();
    // SAFETY: both pointers are valid during the call.
    let result = unsafe { libc::timer_create(clock, &raw const event, &raw mut timer) };
    (result == 0).then_some(timer)
}

fn arm(timer: *mut c_void, first: Duration, interval: Duration) {
    let times = [interval, first].map(|time| [time.as_secs() as i64, i64::from(time.subsec_nanos())]);
    // SAFETY: the timer is never deleted, and the pointer is valid during the call.
    unsafe { libc::timer_settime(timer, 0, &raw const times, null_mut()) };
}

/// The signal handler. It takes no lock and allocates nothing.
extern "C" fn on_timer(_: c_int, info: &libc::SignalInfo, _: *mut c_void) {
    if info.code != libc::SI_TIMER {
        return;
    }
    // SAFETY: the timers of this thread carry its pacer, and the signal is blocked while its handler runs.
    let pacer = unsafe { &mut *info.value.cast::<Pacer>() };
    let errno = libc::errno();
    loop {
        let mut bytes = [0; QUOTA_BYTES];
        // An empty or unreadable file leaves zeros, which limit nothing.
        let _ = pacer.quotas.read_at(&mut bytes, 0);
        match pacer.budget.check(pacer.started.elapsed(), libc::thread_faults(), Quota::from_bytes(bytes)) {
            Step::Sleep(time) => {
                SLEPT_US.fetch_add(time.as_micros() as u64, Ordering::Relaxed);
                let _ = pacer.quotas.write_at(&SLEPT_US.load(Ordering::Relaxed).to_le_bytes(), SLEPT_OFFSET);
                std::thread::sleep(time);
            }
            Step::Run(time) => {
                arm(pacer.timer, time, Duration::ZERO);
                break;
            }
        }
    }
    libc::set_errno(errno);
}
