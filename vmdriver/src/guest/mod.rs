//! Communication with a QEMU guest, over virtio-serial ports.
//!
//! | module | role |
//! |---|---|
//! | `channel` | the line transport of `org.sustain.0` |
//! | `ports` | attaches the ports to QEMU |
//! | `read_gate` | keeps the ports unread during the pause of a snapshot |
//! | `agent` | the qemu-guest-agent client |
//! | `clock` | keeps the guest's clock synchronized |
//! | `life` | recognises a guest that has come up |
//! | `relay` | forwards that lead over the channel or the agent |
//! | `shutdown` | the shutdown of a guest that ignores its power button |
//! | `wake` | post-restore steps |
//! | `handle` | all of the above, for one VM |
//!
//! Each port is a socket pair with one end in QEMU, so it has no file name and closes when QEMU exits. The device
//! state records which ports the guest has open. A guest therefore keeps using a port after a restore, unaware that
//! the other end is now a different process on a different host.

mod agent;
mod channel;
mod clock;

mod handle;
pub(crate) mod life;
mod ports;
pub(crate) mod read_gate;
mod relay;
mod shutdown;
mod wake;

pub use channel::{CHANNEL_PORT, ChannelInput, ChannelLink};

pub(crate) use clock::ClockHistory;
pub(crate) use handle::Guest;
pub(crate) use ports::{DEVICES, unplug_data};
pub(crate) use relay::SerialForwards;
