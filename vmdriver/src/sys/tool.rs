//! Confines a program that converts images, wherever it is installed.

use std::fs::File;
use std::io;
use std::time::Duration;

use super::confinement::{Confinement, locate};
use super::process::run_with_input;

const PROBE_TIMEOUT: Duration = Duration::from_secs(5);

/// The confinement of a program that has the option `--help`. It lacks Landlock only if the program is not the
/// system's, and needs files in other directories even for that option.
pub(crate) fn tool_confinement(program: &str) -> Confinement {
    let mut confinement = Confinement::of_program(program);
    if locate(program.as_ref()).is_none_or(|path| path.starts_with("/usr/bin")) {
        return confinement;
    }
    let line = [program.into(), "--help".into()];
    let probe = |confinement| run_with_input(&line, File::open("/dev/null")?, confinement, PROBE_TIMEOUT);
    if let Err(error) = probe(Some(Confinement::of_program(program)))
        && error.kind() != io::ErrorKind::TimedOut
        && probe(None).is_ok()
    {
        tracing::warn!(program, %error, "this program fails under Landlock, so it can reach its user's files");
        confinement.has_landlock = false;
    }
    confinement
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn only_a_wrapper_that_needs_other_files_runs_without_landlock() {
        let dir = tempfile::tempdir().unwrap();
        let script =
            r#"cp /bin/true real; printf '#!/bin/sh\nexec %s/real' "$PWD" >wrapper; chmod +x wrapper"#;
        assert!(Command::new("sh").args(["-c", script]).current_dir(&dir).status().unwrap().success());
        assert!(tool_confinement(dir.path().join("real").to_str().unwrap()).has_landlock);
        let wrapper = dir.path().join("wrapper");
        let mut command = Command::new(&wrapper);
        tool_confinement(wrapper.to_str().unwrap()).apply(&mut command).unwrap();
        assert!(command.status().unwrap().success());
    }
}
