//! Runs the guest's program that switches to a staged version and waits until that is healthy.

use std::io;
use std::time::Duration;

use sustain_base::error_chain;
use sustain_failover::operation::Update;
use sustain_vmdriver::{GuestCommand, GuestError, GuestExit};
use tokio::sync::{mpsc, oneshot};
use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep};

use super::Context;
use super::probe::LocalProbe;
use crate::service::command::Command;
use crate::service::vm::VmCommand;

const PROGRAM: &str = "/usr/lib/sustain/apply";
const STAGE: &str = "/usr/lib/sustain/stage";

/// How much longer clients wait after a timeout, while the guest describes its containers.
const EXPLAIN_TIMEOUT: Duration = Duration::from_secs(30);

/// The exit code with which the program asks to be run again, for example after a reboot: `EX_TEMPFAIL`.
const RUN_AGAIN: i32 = 75;

const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The longest time for which an update may keep clients waiting.
const TIMEOUT_MAX: Duration = Duration::from_secs(24 * 3_600);

/// Starts the program of command `id`. The driver receives its outcome.
pub(crate) fn start(cx: &Context, id: u64, update: Update, probe: Option<LocalProbe>) -> AbortHandle {
    let inbox = cx.inbox.clone();
    cx.spawn(async move { Some(Command::Applied { id, outcome: apply(&inbox, update, probe).await }) })
}

async fn apply(
    inbox: &mpsc::Sender<Command>,
    update: Update,
    probe: Option<LocalProbe>,
) -> Result<(), String> {
    let deadline = Instant::now() + Duration::from_millis(update.timeout_ms).min(TIMEOUT_MAX);
    let revision = format!("{:016x}", update.revision);
    loop {
        let command =
            guest_command(PROGRAM, &[&revision], deadline.saturating_duration_since(Instant::now()));
        let last = match run(inbox, command).await {
            None => return Err("the guest powered off, or its node interrupted the update".to_owned()),
            Some(Ok(GuestExit { code: Some(0), .. })) => return await_probe(probe, deadline).await,
            // A reboot ends the program by a signal.
            Some(Ok(exit @ GuestExit { code: Some(RUN_AGAIN) | None, .. })) => describe(&exit),
            Some(Ok(exit)) => return Err(describe(&exit)),
            Some(Err(error @ (GuestError::Unsupported | GuestError::Incapable { .. }))) => {
                return Err(error_chain(&error));
            }
            Some(Err(error)) => error_chain(&error),
        };
        sleep(RETRY_INTERVAL).await;
        if Instant::now() >= deadline {
            let timeout = crate::config::Duration::from_millis(update.timeout_ms);
            // The containers' logs are lost when the update is undone.
            let why = match run(inbox, guest_command(STAGE, &["explain", &revision], EXPLAIN_TIMEOUT)).await {
                Some(Ok(exit @ GuestExit { code: Some(0), .. })) => exit.stderr_tail,
                _ => last,
            };
            return Err(format!("it did not become healthy within {timeout}:\n{}", why.trim()));
        }
    }
}

async fn await_probe(probe: Option<LocalProbe>, deadline: Instant) -> Result<(), String> {
    let Some(probe) = probe else { return Ok(()) };
    while let Err(failure) = probe.send().await {
        if Instant::now() >= deadline {
            return Err(format!("it has started, but fails the service's probe: {}", failure.why));
        }
        sleep(RETRY_INTERVAL).await;
    }
    Ok(())
}

fn guest_command(program: &str, arguments: &[&str], deadline: Duration) -> GuestCommand {
    let arguments = arguments.iter().map(|word| (*word).to_owned()).collect();
    GuestCommand { program: program.to_owned(), arguments, environment: Vec::new(), deadline }
}

/// Runs the command in the guest. Returns none if the VM is no longer on trial, so that its changes would be saved.
async fn run(inbox: &mpsc::Sender<Command>, command: GuestCommand) -> Option<Result<GuestExit, GuestError>> {
    let (answer, agent) = oneshot::channel();
    inbox.send(Command::ForVm(VmCommand::TrialAgent { answer })).await.ok()?;
    let agent = agent.await.ok()?;
    tokio::task::spawn_blocking(move || agent?.run(&command, &mut io::empty(), &mut io::sink())).await.ok()
}

fn describe(exit: &GuestExit) -> String {
    match exit.stderr_tail.trim() {
        "" => format!("{PROGRAM} failed without a message"),
        message => message.to_owned(),
    }
}
