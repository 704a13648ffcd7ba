//! The status page, health endpoints and notifications.
