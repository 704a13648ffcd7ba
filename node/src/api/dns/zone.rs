//! Logic: the contents of the zone.
//!
//! | name | records |
//! |---|---|
//! | `SERVICE.ZONE` | addresses that lead to the service |
//! | `NODE.ZONE` | that node's addresses |
//! | `ZONE` | SOA, and some of the nodes as name servers |
//! | any | the configuration's MX and TXT records |

use std::net::IpAddr;

use domain::base::iana::Rcode;
use domain::base::rdata::RecordData;
use domain::base::{Rtype, Serial, Ttl};
use domain::rdata::{A, Aaaa, Mx, Ns, Soa, Txt, ZoneRecordData};

use super::view::View;
use crate::config::DnsConfig;

/// TTL of a service's records and of negative answers, in seconds. It is short because another node may take over.
const SERVICE_TTL: u32 = 5;
/// TTL of the other records in seconds.
const TTL: u32 = 60;

pub(super) type Name = domain::base::Name<Vec<u8>>;
type Data = ZoneRecordData<Vec<u8>, Name>;

/// The owner, the TTL in seconds, and the data.
pub(super) type Record = (Name, u32, Data);

/// The result of a lookup.
#[derive(Debug)]
pub(super) struct Found {
    pub(super) code: Rcode,
    pub(super) answers: Vec<Record>,
    pub(super) authority: Option<Record>,
    pub(super) glue: Vec<Record>,
}

impl From<Rcode> for Found {
    fn from(code: Rcode) -> Self {
        Self { code, answers: Vec::new(), authority: None, glue: Vec::new() }
    }
}

#[derive(Debug)]
pub(super) struct Zone {
    config: DnsConfig,
    apex: Name,
    fixed: Vec<(Name, Data)>,
}

/// A name from text without a final dot. The name of a node may have any characters, so there are no escapes.
pub(super) fn name_of(text: &str) -> Option<Name> {
    let mut octets = Vec::new();
    for label in text.split_terminator('.') {
        octets.push(u8::try_from(label.len()).ok().filter(|bytes| (1..64).contains(bytes))?);
        octets.extend(label.bytes());
    }
    octets.push(0);
    Name::from_octets(octets).ok()
}

fn address_data(address: IpAddr) -> Data {
    match address {
        IpAddr::V4(address) => A::new(address).into(),
        IpAddr::V6(address) => Aaaa::new(address).into(),
    }
}

/// The text in strings of at most 255 bytes, of which there is at least one.
fn text_data(text: &str) -> Option<Data> {
    let string = |bytes: &[u8]| [&[bytes.len() as u8], bytes].concat();
    let octets =
        if text.is_empty() { vec![0] } else { text.as_bytes().chunks(255).flat_map(string).collect() };
    Txt::from_octets(octets).ok().map(Data::from)
}

impl Zone {
    /// `None` if the configuration is invalid.
    pub(super) fn new(config: &DnsConfig) -> Option<Self> {
        let mut fixed = Vec::new();
        for mx in &config.mx {
            let data = Mx::new(mx.preference, name_of(&config.host(&mx.host))?);
            fixed.push((name_of(&config.within(&mx.name))?, data.into()));
        }
        for txt in &config.txt {
            fixed.push((name_of(&config.within(&txt.name))?, text_data(&txt.text)?));
        }
        Some(Self { config: config.clone(), apex: name_of(&config.within("@"))?, fixed })
    }

    fn within(&self, name: &str) -> Option<Name> {
        name_of(&self.config.within(name))
    }

    fn soa(&self, view: &View) -> Data {
        let name = |name: Option<&str>| name.and_then(|name| self.within(name)).unwrap_or(self.apex.clone());
        let (server, mailbox) = (name(view.nodes.first().map(|own| &*own.name)), name(Some("hostmaster")));
        let [refresh, retry, expire, minimum] = [60, 60, 600, SERVICE_TTL].map(Ttl::from_secs);
        Soa::new(server, mailbox, Serial(1), refresh, retry, expire, minimum).into()
    }

    /// The records of one name and type, for a query from `asker`.
    pub(super) fn find(&self, view: &View, asker: IpAddr, name: &Name, kind: Rtype) -> Found {
        if !name.ends_with(&self.apex) || [Rtype::AXFR, Rtype::IXFR].contains(&kind) {
            return Rcode::REFUSED.into();
        }
        let mut found = Found::from(Rcode::NOERROR);
        let fixed = self.fixed.iter().filter(|(owner, _)| owner == name);
        let mut all: Vec<(u32, Data)> = fixed.map(|(_, data)| (TTL, data.clone())).collect();
        let is_named = |label: &str| self.within(label).is_some_and(|owner| owner == *name);
        if *name == self.apex {
            all.push((SERVICE_TTL, self.soa(view)));
            for node in view.name_servers(asker).filter(|_| kind == Rtype::NS) {
                let Some(server) = self.within(&node.name) else { continue };
                let glue = |address| (server.clone(), TTL, address_data(address));
                found.glue.extend(node.addresses_for(asker).into_iter().map(glue));
                all.push((TTL, Ns::new(server).into()));
            }
        } else if let Some(service) = view.services.iter().find(|service| is_named(&service.name)) {
            // A resolver then asks another node. It would cache a negative answer.
            if service.proxies.is_empty() && [Rtype::A, Rtype::AAAA].contains(&kind) {
                return Rcode::SERVFAIL.into();
            }
            all.extend(
                view.service_addresses(service, asker).into_iter().map(|it| (SERVICE_TTL, address_data(it))),
            );
        } else if let Some(node) = view.nodes.iter().find(|node| is_named(&node.name)) {
            all.extend(node.addresses_for(asker).into_iter().map(|address| (TTL, address_data(address))));
        } else if !self.is_in_use(view, name) {
            found.code = Rcode::NXDOMAIN;
        }
        // ANY gets one type (RFC 8482).
        let kind = all.first().filter(|_| kind == Rtype::ANY).map_or(kind, |(_, data)| data.rtype());
        for record in all.into_iter().map(|(ttl, data)| (name.clone(), ttl, data)) {
            // Nodes behind one router may have the same address.
            if record.2.rtype() == kind && !found.answers.contains(&record) {
                found.answers.push(record);
            }
        }
        found.authority = found.answers.is_empty().then(|| (self.apex.clone(), SERVICE_TTL, self.soa(view)));
        found
    }

    /// Whether there is anything at or below a name. Resolvers take NXDOMAIN to deny both (RFC 8020).
    fn is_in_use(&self, view: &View, name: &Name) -> bool {
        let labels = view.nodes.iter().map(|node| &node.name).chain(view.services.iter().map(|it| &it.name));
        self.fixed.iter().any(|(owner, _)| owner.ends_with(name))
            || labels.filter_map(|label| self.within(label)).any(|owner| owner.ends_with(name))
    }
}
