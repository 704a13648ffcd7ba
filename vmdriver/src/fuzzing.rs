//! Fuzz targets for the NBD and image header parsers. They accept any bytes and must not panic. Not a stable
//! interface.

/// Parses an NBD client's bytes, starting at its flags.
pub fn nbd(bytes: &[u8]) {
    crate::disk::fuzz_nbd(bytes);
}

/// Parses the start of a disk image.
pub fn image_header(bytes: &[u8]) {
    let header = &bytes[..bytes.len().min(112)];
    let _ = crate::disk::image::inspect::check_header(header, std::path::Path::new("image"));
}
