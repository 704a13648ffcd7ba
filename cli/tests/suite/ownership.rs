//! Root working in another user's store.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::process::Command;

use sustain_testkit::host::{NOBODY, Need, as_nobody, copy_for_nobody, lacks, tool};

use crate::support::{PROGRAM, set_environment, snapctl};

#[test]
fn commands_run_by_root_leave_the_store_to_its_owner() {
    if lacks(Need::OtherUser) {
        return;
    }
    let directory = copy_for_nobody(&[PROGRAM.as_ref()]);
    let run = |mut command: Command, arguments: &str| {
        set_environment(&mut command);
        let output = command.args(arguments.split(' ')).current_dir(&directory).output().unwrap();
        assert!(output.status.success(), "{arguments}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    };
    let owner = || as_nobody(&directory.path().join("snapctl"));
    for (name, mode) in [("public", 0o644), ("private", 0o600)] {
        fs::write(directory.path().join(name), name).unwrap();
        fs::set_permissions(directory.path().join(name), fs::Permissions::from_mode(mode)).unwrap();
    }
    run(owner(), "--store store push own --region d=public");
    for command in [
        "push other --region d=private",
        "push own --region d=private",
        "pin own@latest --name kept",
        "rebase own",
        "key change other",
        "gc own --keep-last 1",
        "verify",
    ] {
        run(snapctl(), &format!("--store store {command}"));
        assert_eq!(run(tool("find"), &format!("store ! -uid {NOBODY} -o ! -gid {NOBODY}")), "", "{command}");
    }
    assert_eq!(run(owner(), "--store store cat other@latest d"), "private");
    run(owner(), "--store store push other --region d=public");

    // A store that root creates belongs to root, whoever owns the parent directory.
    run(snapctl(), "--store new push other --region d=private");
    assert_eq!(run(tool("find"), "new ! -uid 0"), "");
    // Root can use a store that is out of its owner's reach.
    run(tool("install"), "-d -m 700 closed");
    run(tool("mv"), "store closed");
    run(snapctl(), "--store closed/store push other --region d=private");
}
