//! Stopping, starting, restarting and rolling back a service.
