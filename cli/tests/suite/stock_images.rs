//! Stock cloud images.
