//! The table of confined names.

/// Names that only one kind of module may use.
pub(super) struct Rule {
    /// Identifiers such as `Event`, or parts of paths such as `logic::Event`, which also matches `logic::{Event}`.
    pub(super) names: &'static [&'static str],
    /// The beginnings of the paths of the files to check. Elsewhere a name may mean something else.
    pub(super) scope: &'static [&'static str],
    /// The name of the modules that may use the names, together with their submodules.
    pub(super) home: &'static str,
    /// What other code does instead.
    pub(super) remedy: &'static str,
    /// The beginnings of the paths of other files that may use the names, each with its reason.
    pub(super) exceptions: &'static [(&'static str, &'static str)],
}

pub(super) const RULES: &[Rule] = &[
    Rule {
        names: &["V1"],
        scope: &["store/", "gossip/", "log/", "node/", "cli/"],
        home: "v1",
        remedy: "ask the store's format for one of its `Capabilities`",
        exceptions: &[(
            "gossip/src/cluster/restriction.rs",
            "it answers with the format that raises no other",
        )],
    },
    Rule {
        names: &["ReplayStream", "connect_guest", "forward_from", "Gated", "HeldOutput"],
        scope: &["node/"],
        home: "direct",
        remedy: "pass clients through the gateway",
        exceptions: &[("node/src/service/proxy/ingress.rs", "it chooses between the gateway and a stream")],
    },
    Rule {
        names: &["AnyRequest", "Request::Connect", "Call::Client", "Call::Probe"],
        scope: &["node/", "cli/"],
        home: "compat",
        remedy: "use `Cluster` and `IncomingForward`, which hide the encodings of the wire versions",
        exceptions: &[],
    },
    Rule {
        names: &["ServiceConfig", "ServiceOptions", "ServiceSettings", "VmConfig", "VmOptions"],
        scope: &["node/"],
        home: "compat",
        remedy: "use `ResolvedService`",
        exceptions: &[
            ("node/src/config/", "it defines, reads and resolves the stored settings"),
            ("node/src/setup/", "it writes configuration files, and the offers to joining nodes"),
            ("node/src/definitions/recovery_file.rs", "a recovery file contains the stored settings"),
            ("node/src/api/admin/services/types.rs", "the released JSON contains the stored settings"),
            (
                "node/src/api/admin/services/former_defaults.rs",
                "only the stored settings show what was omitted",
            ),
        ],
    },
    Rule {
        names: &["logic::Event", "logic::Action"],
        scope: &["node/", "cli/"],
        home: "compat",
        remedy: "use `Input` and `Effect`",
        exceptions: &[],
    },
    Rule {
        names: &["Event", "Action"],
        scope: &["node/src/logic/"],
        home: "compat",
        remedy: "use `Input` and `Effect`",
        exceptions: &[],
    },
    Rule {
        names: &["NodeStatus", "NodeHealth"],
        scope: &["node/", "cli/"],
        home: "compat",
        remedy: "use the status model that has one entry for each service",
        exceptions: &[],
    },
    Rule {
        names: &["VmSpec"],
        scope: &["vmdriver/", "node/", "cli/"],
        home: "compat",
        remedy: "use `MachineSpec`",
        exceptions: &[
            ("vmdriver/src/spec/", "it defines the type, which is a released field of `MachineSpec`"),
            ("vmdriver/src/driver/mod.rs", "the released trait `VmDriver` takes the type"),
            ("vmdriver/src/command/mod.rs", "it implements `VmDriver`"),
            ("vmdriver/src/qemu/driver.rs", "it implements `VmDriver`"),
        ],
    },
];
