//! Whether clients are let in, which the service's type decides (P31, P32): docs/types.md.

use crate::config::ServiceType;
use crate::limits;
use crate::logic::Role;
use crate::service::driver::Driver;
use crate::service::types::trouble::Trouble;
use crate::service::vm::messages::VmCommand;

/// Why nobody is served now.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Shut {
    /// Too few nodes can be reached: another server may serve now.
    Minority,
    /// So many can be reached again, and are asked whether another server has taken over.
    Asking,
    /// What another server did is still to be merged.
    Unmerged,
}

/// What is let in, and whether the service stands still behind it.
#[derive(Debug)]
pub(crate) struct Door {
    kind: ServiceType,
    shut: Option<Shut>,
    /// Clients wait because the primary is about to adopt a branch with durable writes.
    pub(crate) awaits_branch: bool,
    stands: bool,
    /// When the service is told again to stand still, if it does not yet.
    due_ms: u64,
}

impl Door {
    pub(crate) const fn new(kind: ServiceType) -> Self {
        Self { kind, shut: None, awaits_branch: false, stands: false, due_ms: 0 }
    }

    /// Whether serving changes the service's state.
    pub(crate) const fn changes(&self) -> bool {
        self.kind.changes()
    }

    /// Whether clients who come now are turned away. Others wait while the door is shut.
    pub(crate) fn refuses(&self) -> bool {
        self.shut.is_some() && self.kind == ServiceType::Prompt
    }

    /// Whether the service stands still behind the door: it does nothing that could be lost.
    pub(crate) const fn stands(&self) -> bool {
        self.stands
    }

    pub(crate) const fn is_open(&self) -> bool {
        self.shut.is_none()
    }
}

impl Driver {
    /// Opens or shuts the door, as things are now.
    pub(crate) fn mind_the_door(&mut self) {
        let is_server = self.machine.role() == Role::Server;
        let lacks = is_server && self.merger.lacks_any;
        let shut = if !self.machine.reaches_enough() {
            Some(Shut::Minority)
        } else if is_server && !self.machine.serves() {
            Some(Shut::Asking)
        } else {
            (self.door.kind == ServiceType::Whole && lacks).then_some(Shut::Unmerged)
        };
        let awaits_branch = self.machine.awaits_better_branch(self.clock.now_ms());
        if (shut, awaits_branch) != (self.door.shut, self.door.awaits_branch) {
            (self.door.shut, self.door.awaits_branch) = (shut, awaits_branch);
            self.tell_of_door();
            // Who hands over has sent the clients away itself.
            if self.leaving.is_none() {
                self.lead_clients(self.machine.following());
            }
        }
        self.stand_behind_door();
    }

    fn tell_of_door(&mut self) {
        let Some(shut) = self.door.shut else { return self.troubles.end(&[Trouble::Shut]) };
        let clients = if self.door.refuses() { "are refused" } else { "wait" };
        let what = match shut {
            Shut::Minority => {
                let (reached, nodes) = (self.machine.reachable() + 1, self.peers.len() + 1);
                format!(
                    "clients {clients}: {reached} of {nodes} nodes can be reached, and a service of type {} is served \
                     where more than half are; `snapctl remove` takes out those that are gone for good",
                    self.door.kind
                )
            }
            Shut::Asking => {
                format!("clients {clients}: other nodes are asked whether there is another server")
            }
            Shut::Unmerged => {
                format!("clients {clients} until what another server did is merged")
            }
        };
        self.troubles.begin(Trouble::Shut, what.clone(), self.clock.now_ms());
        if self.machine.role() == Role::Server {
            self.problem(what);
        }
    }

    /// A service that needs all of its data does nothing by itself either while another one may serve.
    fn stand_behind_door(&mut self) {
        let is_server = self.machine.role() == Role::Server && self.leaving.is_none();
        let may_run = matches!(self.door.shut, None | Some(Shut::Unmerged));
        let is_to_stand = is_server && self.door.kind == ServiceType::Whole && !may_run;
        let now_ms = self.clock.now_ms();
        if is_to_stand && !self.door.stands && self.door.due_ms <= now_ms {
            self.door.due_ms = now_ms + limits::STAND_RETRY_MS;
            self.door.stands = self.vm.tell(VmCommand::Save { last: true });
        } else if !is_to_stand && self.door.stands {
            self.door.stands = false;
            if is_server {
                self.vm.tell(VmCommand::Save { last: false });
            }
        }
    }

    /// The last snapshot before the service was to stand still could not be taken: it goes on, and is told again.
    pub(crate) fn not_standing(&mut self) {
        self.door.stands = false;
    }
}
