//! The released interface of the state machine. Its enums cannot grow, so they convert to and from the private ones.

mod action;
mod event;

use rand::RngCore;

pub use self::action::Action;
pub use self::event::Event;
use super::{Effect, Input, Machine};

impl Machine {
    /// Handles one event and returns the resulting actions. `random` is used only for the nonces of terms.
    pub fn handle(&mut self, now_ms: u64, event: Event, random: &mut dyn RngCore) -> Vec<Action> {
        self.input(now_ms, input_of(event), random);
        self.take_effects().into_iter().filter_map(action_of).collect()
    }
}

fn input_of(event: Event) -> Input {
    match event {
        Event::Tick => Input::Tick,
        Event::Heartbeat(heartbeat) => Input::Heartbeat(heartbeat),
        Event::Peer { node, reachable } => Input::Peer { node, reachable },
        Event::Members(members) => Input::Members(members),
        Event::Polled { from, lost } => Input::Polled { from, lost },
        Event::Ballot { from, round, ballot } => Input::Ballot { from, round, ballot },
        Event::Claimed { term, origin } => Input::Claimed { term, origin },
        Event::Acknowledged { from, term } => Input::Acknowledged { from, term },
        Event::Known(known) => Input::Known(known),
        Event::Readable(readable) => Input::Readable(readable),
        Event::Gathered { term } => Input::Gathered { term },
        Event::GatherFailed { term, snapshot } => Input::GatherFailed { term, snapshot },
        Event::Prepared { term } => Input::Prepared { term },
        Event::Running { term } => Input::Running { term },
        Event::StartFailed { term } => Input::StartFailed { term },
        Event::Exited { term } => Input::Exited { term },
        Event::Silent { term } => Input::Silent { term },
        Event::Leaving => Input::Leaving,
        Event::Favoured { term } => Input::Favoured { term },
        Event::HandedOver { term } => Input::HandedOver { term },
        Event::Kept { term } => Input::Kept { term },
        Event::Stopped => Input::Stopped,
        Event::Taken { seq } => Input::Taken { seq },
        Event::Durable { snapshot, seq, level } => Input::Durable { snapshot, seq, level },
    }
}

fn action_of(effect: Effect) -> Option<Action> {
    Some(match effect {
        Effect::Heartbeat(heartbeat) => Action::Heartbeat(heartbeat),
        Effect::Poll { round, lost } => Action::Poll { round, lost },
        Effect::Claim { term, origin } => Action::Claim { term, origin },
        Effect::PassedOver { passed, instead } => Action::PassedOver { passed, instead },
        Effect::Gather { term, snapshot } => Action::Gather { term, snapshot },
        Effect::Prepare { term, snapshot } => Action::Prepare { term, snapshot },
        Effect::Resume { term, origin, parent } => Action::Resume { term, origin, parent },
        Effect::Boot { term } => Action::Boot { term },
        Effect::StandStill => Action::StandStill,
        Effect::Stop => Action::Stop,
        Effect::Follow { term } => Action::Follow { term },
        Effect::Changed { from, to, term, why } => Action::Changed { from, to, term, why },
        // The other effects need branch tracking or synchronous mode, which the released interface cannot enable.
        _ => return None,
    })
}
