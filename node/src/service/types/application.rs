//! Logic: the state of a Compose application, as its appliance reports it.

use serde::{Deserialize, Serialize};

/// The most characters that are kept of a container's name or state, and of its image.
const WORD_CHARS_MAX: usize = 64;
const IMAGE_CHARS_MAX: usize = 160;

/// A container, as the guest describes it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Container {
    /// The name of its service in the Compose file, after `PROJECT/` if the guest has several projects.
    pub name: String,
    /// The result of its health check, `failed` after an exit with an error, `stopped` or `missing` if it is a server
    /// that does not run, or else Docker's word for its state.
    pub state: String,
    /// The name of its image with the version or the date of that, if the appliance knows it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub image: Option<String>,
}

impl Container {
    /// Whether the container needs attention. An unknown state does, and a job that has ended well does not.
    pub(crate) fn is_failing(&self) -> bool {
        !matches!(self.state.as_str(), "running" | "healthy" | "starting" | "exited")
    }

    /// Whether the container's health check has no result yet.
    pub(crate) fn is_starting(&self) -> bool {
        self.state == "starting"
    }

    pub(crate) fn is_running(&self) -> bool {
        matches!(self.state.as_str(), "running" | "healthy" | "starting" | "unhealthy")
    }

    /// Describes the state, to follow the words "the container".
    pub(crate) fn describe(&self) -> String {
        let Self { name, state, .. } = self;
        match state.as_str() {
            "failed" | "stopped" => format!("{name} has {state}"),
            "created" => format!("{name} has not been started"),
            _ => format!("{name} is {state}"),
        }
    }
}

/// The state of a Compose application.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Application {
    /// The containers; none if the guest or its Docker does not answer.
    pub containers: Option<Vec<Container>>,
    /// When the appliance was built, in milliseconds since 1970; none without containers, or for an appliance of
    /// version 0.4.0 or older.
    #[serde(default)]
    pub appliance_built_ms: Option<u64>,
}

/// What a node knows of the Docker in a guest.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) enum Docker {
    /// The present VM has not been asked yet.
    #[default]
    Unasked,
    /// The guest does not answer in time.
    Unreachable,
    /// The guest reports that Docker runs, but does not answer in time. Its containers may still serve.
    Slow,
    /// The guest reports that Docker does not run.
    Absent,
    /// Docker runs, but the guest has no address on its LAN.
    Unaddressed,
    Lists {
        containers: Vec<Container>,
        appliance_built_ms: Option<u64>,
    },
}

impl Docker {
    /// Reads a report, which has one line for the probe, one of JSON, and a third if Docker is only slow. Names and
    /// states keep the characters that Docker allows, so they are safe in terminals and in the labels of metrics.
    pub(crate) fn parse(report: &str) -> Self {
        let mut lines = report.lines().skip(1);
        match serde_json::from_str::<Option<Vec<Container>>>(lines.next().unwrap_or_default()) {
            Ok(Some(_)) if lines.next() == Some("unaddressed") => Self::Unaddressed,
            Ok(Some(all)) => {
                let clean = |it: &Container| Container {
                    name: plain(&it.name),
                    state: plain(&it.state),
                    image: image_of(report, &it.name),
                };
                Self::Lists {
                    containers: all.iter().map(clean).collect(),
                    appliance_built_ms: built_ms(report),
                }
            }
            Ok(None) if lines.next() == Some("slow") => Self::Slow,
            Ok(None) => Self::Absent,
            Err(_) => Self::Unreachable,
        }
    }

    /// Whether the guest has answered the last request.
    pub(crate) const fn is_reported(&self) -> bool {
        !matches!(self, Self::Unasked | Self::Unreachable)
    }

    pub(crate) fn containers(&self) -> Option<&[Container]> {
        match self {
            Self::Lists { containers, .. } => Some(containers),
            _ => None,
        }
    }

    pub(crate) fn failing(&self) -> impl Iterator<Item = &Container> {
        self.containers().into_iter().flatten().filter(|container| container.is_failing())
    }
}

/// Whether a report says that the guest's data disk is nearly full.
pub(crate) fn is_nearly_full(report: &str) -> bool {
    report.lines().skip(2).any(|line| line == "nearly-full")
}

/// Whether a report says that the guest's answers wait for a sync of its files.
pub(crate) fn is_unsynced(report: &str) -> bool {
    report.lines().skip(2).any(|line| line == "unsynced")
}

/// The image that a report names for a container.
fn image_of(report: &str, container: &str) -> Option<String> {
    let mut images = report.lines().skip(2).filter_map(|line| line.strip_prefix("image ")?.split_once(' '));
    let (_, image) = images.find(|(name, _)| *name == container)?;
    let is_plain = |it: &char| it.is_ascii_alphanumeric() || " _.-/:@+()".contains(*it);
    Some(image.chars().filter(is_plain).take(IMAGE_CHARS_MAX).collect())
}

/// Lists the volumes whose file servers do not answer, according to a report.
pub(crate) fn absent_shares(report: &str) -> Vec<String> {
    report.lines().skip(2).filter_map(|line| line.strip_prefix("absent ")).map(plain).collect()
}

/// The time at which the appliance was built, if a report has it.
fn built_ms(report: &str) -> Option<u64> {
    let seconds = report.lines().skip(2).find_map(|line| line.strip_prefix("built "))?;
    seconds.parse::<u64>().ok()?.checked_mul(1_000)
}

impl From<&Docker> for Application {
    fn from(docker: &Docker) -> Self {
        match docker.clone() {
            Docker::Lists { containers, appliance_built_ms } => {
                Self { containers: Some(containers), appliance_built_ms }
            }
            _ => Self::default(),
        }
    }
}

fn plain(text: &str) -> String {
    text.chars()
        .filter(|it| it.is_ascii_alphanumeric() || "_.-/".contains(*it))
        .take(WORD_CHARS_MAX)
        .collect()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn the_report_is_frozen() {
        let containers = vec![Container { name: "db".to_owned(), state: "healthy".to_owned(), image: None }];
        let report = format!("working\n{}\n", serde_json::to_string(&containers).unwrap());
        let bytes = crate::frozen::assert_bytes("appliance-report", &[report.into_bytes()]).remove(0);
        assert_eq!(
            Docker::parse(&String::from_utf8(bytes).unwrap()),
            Docker::Lists { containers, appliance_built_ms: None }
        );
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: proptest::test_runner::RngSeed::Fixed(1), ..Default::default() })]

        #[test]
        fn a_guest_cannot_put_markup_into_a_name(name in any::<String>(), state in any::<String>()) {
            let report = format!("working\n{}", serde_json::json!([{ "name": name, "state": state }]));
            let text = Docker::parse(&report).containers().unwrap()[0].describe();
            prop_assert!(text.chars().all(|it| it.is_ascii_alphanumeric() || " _.-/".contains(it)), "{text}");
        }
    }

    #[test]
    fn the_further_lines_of_the_report_are_frozen() {
        let reports = ["working\nnull\nslow\n", "working\n[]\nunaddressed\nnearly-full\n"];
        crate::frozen::assert_bytes("appliance-report-7", &reports.map(|it| it.as_bytes().to_vec()));
        assert_eq!(reports.map(Docker::parse), [Docker::Slow, Docker::Unaddressed]);
        assert_eq!(reports.map(is_nearly_full), [false, true]);
    }

    #[test]
    fn the_lines_about_file_servers_are_frozen() {
        let report = "working\n[]\nnearly-full\nabsent photos\nabsent films\n";
        crate::frozen::assert_bytes("appliance-report-8", &[report.as_bytes().to_vec()]);
        assert_eq!(absent_shares(report), ["photos", "films"]);
    }

    #[test]
    fn a_container_has_the_image_of_its_own_project_without_markup() {
        let containers = r#"[{"name":"a/db","state":"running"},{"name":"own","state":"running"}]"#;
        let report =
            format!("working\n{containers}\nunsynced\nimage b/db redis:7\nimage a/db pg:17 (<17.2>\x1b)\n");
        let docker = Docker::parse(&report);
        let images = Vec::from_iter(docker.containers().unwrap().iter().map(|it| it.image.as_deref()));
        assert_eq!(images, [Some("pg:17 (17.2)"), None]);
        assert!(is_unsynced(&report) && !is_unsynced("working\n[]\n"));
    }

    #[test]
    fn a_further_line_has_the_age_of_the_appliance() {
        let docker = Docker::parse("working\n[]\nnearly-full\nbuilt 1800000000\n");
        assert_eq!(Application::from(&docker).appliance_built_ms, Some(1_800_000_000_000));
    }
}
