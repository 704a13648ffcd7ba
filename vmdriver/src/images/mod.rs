//! Prepares what a new service boots from: imported disk images and cloud-init seeds.
