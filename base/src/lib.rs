//! What several crates share and none owns: error chains, files, mount tables, pipelines and limits on rates.

mod ahead;
mod bulk_writer;
mod chain;
mod close;
mod delay_window;
mod links;
mod mount_table;
mod rate;
mod replace;

pub use ahead::for_each_ahead;
pub use bulk_writer::{BulkWriter, write_bulk};
pub use chain::error_chain;
pub use close::{close_file, finish_file};
pub use delay_window::DelayWindow;
pub use links::check_links;
pub use mount_table::unescape_mount_field;
pub use rate::Bucket;
pub use replace::{Access, replace_file, replace_shared_file, sync_parent};
