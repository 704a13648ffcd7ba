//! The fuzzing hook for the texts that the archive parses.

use crate::history::Histories;
use crate::http::{field, without_foreign_names};
use crate::layout::{Object, SeriesName};
use crate::location::{Credentials, Location, Place};
use crate::policy::Stored;
use crate::record;

/// Parses the input as a name, as credentials, as an error document, as a listing, as a record, and as a location with
/// an endpoint and a region on further lines.
///
/// # Panics
/// If an accepted value could leave its directory, or make the S3 client panic.
pub fn texts(input: &[u8]) {
    let text = String::from_utf8_lossy(input);
    let is_name = Object::parse(&text).is_some() || SeriesName::parse(&text).is_some();
    assert!(!is_name || !text.contains("..") && !text.starts_with('/'));
    let mut lines = text.lines().map(str::to_owned);
    let location = Location {
        url: lines.next().unwrap_or_default(),
        endpoint: lines.next(),
        region: lines.next(),
        credentials: Some(Credentials { id: "id".to_owned(), secret: "secret".to_owned() }),
    };
    let place = location.place();
    if let Ok(Place::S3(place)) = &place {
        let url = format!("{}/{}/{}", place.endpoint, place.bucket, place.prefix);
        assert!(url.parse::<hyper::Uri>().is_ok() && url.parse::<url::Url>().is_ok(), "{url}");
    }
    if let Ok(credentials) = Credentials::parse(&text) {
        assert!(hyper::header::HeaderValue::from_str(&credentials.id).is_ok());
    }
    assert!(!field(&text, "Code").contains('<'));
    assert!(without_foreign_names(&text).len() <= text.len());
    let hashed = record::with_hash(&text);
    let _ = record::decode::<Stored>(hashed.as_bytes());
    let histories: Histories = record::decode(hashed.as_bytes()).unwrap_or_default();
    assert!(
        histories.clone().with_summary(serde_json::from_str(&text).ok()).all().len() >= histories.all().len()
    );
}

/// Valid inputs for [`texts`].
#[must_use]
pub fn seeds() -> Vec<Vec<u8>> {
    let id = "ab".repeat(32);
    vec![
        format!("packs/ab/{id}.pack").into(),
        format!("definitions/{id}.mail.0123").into(),
        format!("pins/{id}.{id}.before").into(),
        "s3://backups/home\nhttp://[2001:db8::1]:8333\neu-1".into(),
        "export AWS_ACCESS_KEY_ID='id'\naws_secret_access_key = secret".into(),
        "<Error><Code>SlowDown</Code></Error>".into(),
    ]
}
