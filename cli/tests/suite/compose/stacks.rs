//! Several projects share a guest, and are kept, updated and removed from any node. `make test-compose` runs it.

use std::fs::{self, File};
use std::io::Write;
use std::process::Stdio;

use serde_json::{Value, json};
use sustain_testkit::process::output;

use super::bed::Bed;
use super::{MEMORY_MIB, Running, SITE, assert_has, get, replace_appliance};
use crate::support::PROGRAM;

const NGINX: &str = "--image-archive compose-images/nginx-1.tar";
const HTTPD: &str = "--image-archive compose-images/httpd-1.tar";

fn publish(bed: &Bed, version: u32) {
    let archive = format!("docker-archive:compose-images/page-{version}.tar");
    bed.script(&format!("skopeo copy --authfile .docker/config.json {archive} docker://$REGISTRY/page"));
}

fn json_of(bed: &Bed, words: &str) -> Value {
    serde_json::from_str(&bed.run(&format!("--json {words}"))).unwrap()
}

fn update(bed: &Bed, options: &str, exit_code: i32) -> String {
    Running::start(bed, bed.standby(), &format!("service update app {options}")).finish(bed, exit_code)
}

fn refusal(bed: &Bed, words: &str) -> String {
    output(&mut bed.snapctl(bed.standby(), words)).unwrap_err().to_string()
}

/// The blog comes first by its name, but needs the proxy's network and volume. The proxy fails at first.
fn move_in(bed: &Bed) {
    publish(bed, 1);
    bed.script(
        r#"cp -r "$SOURCE/../testdata/compose/stacks" "$SOURCE/../testdata/compose/wiki" .
        echo "REGISTRY=$REGISTRY" >stacks/blog/.env; echo private >stacks/blog/notes
        mkdir notices pages; echo closed >notices/today; echo welcome >pages/start
        echo mistake >>stacks/proxy/nginx.conf"#,
    );
    let options = format!("--stacks stacks {NGINX} --import-volume proxy/notices=notices --durability disk");
    let words = format!("service create app {options} --cpu qemu64 --memory {MEMORY_MIB}M --disk-size 3G");
    let plans = serde_json::from_str::<Value>(
        &output(&mut bed.snapctl(0, &format!("--json {words} --dry-run"))).unwrap(),
    );
    let plans = &plans.unwrap()["projects"];
    assert_eq!([&plans[0]["project"], &plans[1]["project"]], ["proxy", "blog"]);
    assert_has(&plans[1]["warnings"].to_string(), "nothing checks web, unless");
    let printed = Running::start(bed, 0, &words).finish(bed, 1);
    assert_has(&printed, "proxy/web");
    assert_has(&printed, "service delete app --purge");
    bed.script("sed -i /mistake/d stacks/proxy/nginx.conf; rm -r notices");
    assert_has(&update(bed, &format!("--compose stacks/proxy {NGINX}"), 0), "nginx.conf differs");
    assert_eq!(get(bed, SITE, "/blog/notices/today"), "closed\n");
}

fn name_containers(bed: &Bed) {
    for words in [
        "containers: blog/web (running), proxy/web (running)",
        "/page (1.0), proxy/web has localhost/nginx:1",
    ] {
        bed.until(words, || bed.run("status").contains(words).then_some(()));
    }
    for words in ["exec app -c web -- true", "logs app web", "cp -c web pages/start app:/data"] {
        assert_has(&refusal(bed, words), "blog/web");
    }
    bed.run("cp -c blog/web pages/start app:/data/second");
    assert_eq!(bed.run("exec app -c blog/web -- cat /data/second"), "welcome\n");
    // A proxy that configures itself finds the other projects' containers by their labels.
    assert_has(&get(bed, SITE, "/docker/containers/json"), r#""proxy.route":"/blog""#);
    let log = bed.run("logs app proxy");
    assert!(
        log.contains("/blog/notices/today") && log.lines().all(|line| line.starts_with("proxy/")),
        "{log}"
    );
}

/// Edits a file with vi, interrupts a program and resizes the terminal, which `script` provides.
fn use_a_terminal(bed: &Bed) {
    let config = bed.cluster.config(bed.standby().into());
    let shell = format!(
        "tty >tty; stty rows 30 cols 100; exec {PROGRAM} --config {} shell app blog/web",
        config.display()
    );
    let mut script = bed.outside.command("script");
    script.current_dir(bed.path("")).env("SHELL", "/bin/sh").args(["-qec", &shell, "/dev/null"]);
    let mut script =
        script.stdin(Stdio::piped()).stdout(File::create(bed.path("screen")).unwrap()).spawn().unwrap();
    let mut keys = script.stdin.take().unwrap();
    let mut press = |typed: &str, expected: &str| {
        let seen = fs::read(bed.path("screen")).unwrap().len();
        keys.write_all(typed.as_bytes()).unwrap();
        bed.until(expected, || {
            let screen = fs::read(bed.path("screen")).unwrap();
            let screen = String::from_utf8_lossy(&screen[seen..]);
            assert_eq!(script.try_wait().unwrap(), None, "{screen}");
            screen.contains(expected).then_some(())
        });
    };
    press("", "# ");
    press("stty size\r", "30 100");
    bed.script("stty -F $(cat tty) rows 40 cols 120");
    press("until stty size | grep 40.120; do sleep 1; done\r", "40 120");
    press("echo $((6 * 7)); sleep 9999\r", "42");
    press("\x03", "# ");
    press("vi /data/edited\r", "~");
    press("ityped\x1b", "typed");
    press(":wq\r", "# ");
    keys.write_all(b"exit 7\r").unwrap();
    assert_eq!(bed.until("the shell's end", || script.try_wait().unwrap()).code(), Some(7));
    assert_eq!(get(bed, SITE, "/blog/edited"), "typed\n");
    let in_appliance = format!("{PROGRAM} --config {} shell app", config.display());
    let typed = "(echo 'tty; hostname; exit'; until [ -e ended ]; do sleep 1; done)";
    let screen = bed.script(&format!("{typed} | script -qec '{in_appliance}; touch ended' /dev/null"));
    assert!(screen.contains("/dev/pts/") && screen.contains("\nappliance\r"), "{screen}");
}

/// The operator's machine has neither the project nor the appliance any more.
fn update_images(bed: &mut Bed) {
    bed.script("rm -r stacks; mv appliance away");
    assert_eq!(json_of(bed, "service outdated")[0]["images"], json!([]));
    publish(bed, 2);
    let newer = &json_of(bed, "service outdated app")[0]["images"][0];
    assert_eq!([&newer["project"], &newer["installed"], &newer["available"]], ["blog", "1.0", "2.0"]);
    bed.wait_until_protected();
    bed.kill(bed.primary());
    assert_eq!(get(bed, SITE, "/blog/version"), "1\n");
    let printed = update(bed, "", 0);
    assert_has(&printed, "(2.0) in place of 1.0");
    assert!(printed.contains("blog is started again") && !printed.contains("proxy is started"), "{printed}");
    assert_eq!(get(bed, SITE, "/blog/version"), "2\n");
    assert_has(&update(bed, "", 0), "has the newest images");
    // This version runs, but does not listen.
    publish(bed, 3);
    assert_has(&update(bed, "--health-timeout 40s", 1), "the update was undone");
    assert_eq!(get(bed, SITE, "/blog/version"), "2\n");
    publish(bed, 2);
    bed.script("mv away appliance");
}

fn edit_a_checkout(bed: &Bed) {
    bed.run("service checkout app out");
    let files = bed.script("cd out; find . -type f | LC_ALL=C sort | xargs");
    let blog = "./blog/.env ./blog/.sustain-data ./blog/blog.env ./blog/compose.yaml ./blog/theme/colour";
    assert_eq!(files.trim(), format!("{blog} ./proxy/compose.yaml ./proxy/nginx.conf"));
    bed.script(
        r#"diff -r out/proxy "$SOURCE/../testdata/compose/stacks/proxy"; cd out/blog
        ../../appliance/docker-compose config --quiet
        mkdir posts; echo blue >theme/colour; echo PASSWORD=second-secret >blog.env"#,
    );
    let plan = json_of(bed, "service update app --compose out/blog --dry-run");
    let theme = format!("{} differs", bed.path("out/blog/theme").display());
    assert_eq!(
        plan["changes"],
        json!(["the service web changes environment.PASSWORD", "blog.env differs", theme])
    );
    assert!(!plan.to_string().contains("-secret"), "{plan}");
    update(bed, "--compose out/blog", 0);
    assert_eq!([get(bed, SITE, "/blog/theme/colour"), get(bed, SITE, "/blog/first")], ["blue\n", "first\n"]);
}

fn add_and_remove(bed: &Bed) {
    let started = || bed.run("exec app -- docker inspect --format {{.State.StartedAt}} blog proxy-web-1");
    let before = started();
    assert_has(&update(bed, &format!("--compose wiki {HTTPD}"), 2), "--add adds another");
    let add = format!("--add --compose wiki {HTTPD}");
    assert_has(&update(bed, &format!("{add} --import-volume pages=pages"), 0), "nothing checks wiki");
    assert_eq!(get(bed, SITE, "/wiki/start"), "welcome\n");
    update(bed, "--remove wiki", 0);
    assert_has(&refusal(bed, "exec app -c wiki -- true"), "has no container wiki");
    assert_eq!(started(), before);
    replace_appliance(bed);
    assert_eq!(get(bed, SITE, "/blog/first"), "first\n");
    update(bed, &add, 0);
    assert_eq!(bed.run("exec app -c wiki -- cat /data/start"), "welcome\n");
    for project in ["wiki", "proxy"] {
        update(bed, &format!("--remove {project} --purge --yes"), 0);
    }
    assert_has(&update(bed, &format!("--compose wiki {HTTPD}"), 2), "--add adds another");
    assert_eq!(bed.run("exec app -- docker volume ls --quiet"), "proxy_notices\n");
    assert_eq!(bed.run("exec app -c web -- cat /data/notices/today"), "closed\n");
    bed.until("one project", || bed.run("status").contains("containers: web (running)\n").then_some(()));
    assert_eq!(json_of(bed, "service ls")[0]["forwards"], json!([]));
}

/// The guest serves as the Docker host. Its own Compose gets the checkout as it is, and the images by their names.
fn leave_for_plain_docker(bed: &Bed) {
    for image in ["nginx-1", "page-2"] {
        let archive = File::open(bed.path(&format!("compose-images/{image}.tar"))).unwrap();
        let mut load = bed.snapctl(bed.standby(), "exec app -- docker load");
        assert!(load.stdin(archive).status().unwrap().success());
    }
    bed.run("cp out app:/data/plain");
    let script = "cd /data/plain; . blog/.env; docker tag localhost/page:2 $REGISTRY/page; docker rename blog former
        echo plain >blog/posts/host
        for name in proxy blog; do
            /usr/libexec/docker/cli-plugins/docker-compose --project-directory $name -p plain-$name up --detach
        done
        until wget -qO- http://10.0.2.15:8080/blog/host; do sleep 2; done
        wget -qO- http://10.0.2.15:8080/blog/theme/colour";
    assert_eq!(bed.run(&format!("exec app --timeout 5m -- sh -ec '{script}'")), "plain\nblue\n");
}

#[test]
#[ignore = "needs the appliance, its test images and root; make test-compose SLICE=stacks runs it"]
fn guest_is_shared_by_projects_that_any_node_can_change() {
    let mut bed = Bed::new();
    bed.log_in();
    move_in(&bed);
    name_containers(&bed);
    use_a_terminal(&bed);
    update_images(&mut bed);
    edit_a_checkout(&bed);
    add_and_remove(&bed);
    leave_for_plain_docker(&bed);
}

#[test]
#[ignore = "needs the appliance, its test images and root; make test-compose SLICE=stacks runs it"]
fn guest_serves_each_project_on_its_own_network_and_misses_one_that_never_started() {
    let bed = Bed::new();
    let write = |name: &str, port: u16, network: Value| {
        let web = json!({ "image": "localhost/httpd:1", "init": true, "ports": [format!("{port}:80")] });
        let project = json!({ "services": { "web": web }, "networks": { "default": network } });
        fs::create_dir_all(bed.path(&format!("stacks/{name}"))).unwrap();
        fs::write(bed.path(&format!("stacks/{name}/compose.yaml")), project.to_string()).unwrap();
    };
    write("one", SITE, json!({}));
    write("two", SITE + 1, json!({}));
    // Docker's own bridge has this subnet.
    write("wrong", SITE + 2, json!({ "ipam": { "config": [{ "subnet": "172.29.224.0/24" }] } }));
    let options = format!("--stacks stacks {HTTPD} --durability disk --cpu qemu64 --disk-size 3G");
    let words = format!("service create app {options} --memory {MEMORY_MIB}M");
    assert_has(&Running::start(&bed, 0, &words).finish(&bed, 1), "service update app --compose DIR");
    let status = bed.until("both containers", || {
        Some(bed.run("status")).filter(|status| status.contains("one/web (running)"))
    });
    assert_has(&refusal(&bed, "exec app -c one -- true"), "it has one/web two/web wrong/web");
    for (name, port) in [("one", SITE), ("two", SITE + 1)] {
        bed.run(&format!("exec app -c {name}/web -- sh -c 'echo {name} >/data/name'"));
        assert_eq!(get(&bed, port, "/name").trim(), name, "{status}");
    }
    bed.until("the report", || bed.run("status").contains("wrong/web (missing)").then_some(()));
    assert_has(&refusal(&bed, "status --check"), "wrong/web");

    write("wrong", SITE + 2, json!({}));
    update(&bed, &format!("--compose stacks/wrong {HTTPD}"), 0);
    bed.until("safety", || bed.run("status").contains("app is safe").then_some(()));
}
