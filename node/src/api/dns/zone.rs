//! Logic: answers DNS queries with an address for each service and node in the zone.
//!
//! | query | answer |
//! |---|---|
//! | `SERVICE.ZONE` | the address of the primary, or of the queried node while there is none |
//! | `NODE.ZONE` | that node's address |
//! | `ZONE` | SOA, and some of the nodes as authoritative name servers |
//!
//! Messages follow RFC 1035, and RFC 6891 if the client uses EDNS. A response that exceeds 512 bytes is truncated.

use std::net::IpAddr;

use simple_dns::rdata::{A, AAAA, NS, OPT, RData, SOA};
use simple_dns::{CLASS, Name, OPCODE, Packet, PacketFlag, QCLASS, QTYPE, RCODE, ResourceRecord, TYPE};

/// TTL of a service's record in seconds. It is short because another node may take over.
const SERVICE_TTL: u32 = 5;
/// TTL of a node's record in seconds.
const NODE_TTL: u32 = 60;
/// Maximum number of nodes listed as name servers.
const SERVERS_MAX: usize = 4;
/// The datagram size that every resolver accepts.
const ANSWER_BYTES_MAX: usize = 512;
/// The datagram size that this node accepts and advertises.
pub(super) const QUERY_BYTES_MAX: usize = 1_232;

/// Names and their addresses, as this node sees them now.
#[derive(Debug, Clone, Default)]
pub(super) struct View {
    /// The address that each service's clients should use.
    pub(super) services: Vec<(String, IpAddr)>,
    /// The nodes, this one first.
    pub(super) nodes: Vec<(String, IpAddr)>,
}

/// Returns the response to a datagram, or `None` if it is not a query.
pub(super) fn answer(zone: &Name<'_>, view: &View, datagram: &[u8]) -> Option<Vec<u8>> {
    let query = match Packet::parse(datagram) {
        Ok(query) => query,
        Err(_) => return malformed(datagram),
    };
    if query.has_flags(PacketFlag::RESPONSE) {
        return None;
    }
    let mut reply = Packet::new_reply(query.id());
    *reply.opcode_mut() = query.opcode();
    if query.has_flags(PacketFlag::RECURSION_DESIRED) {
        reply.set_flags(PacketFlag::RECURSION_DESIRED);
    }
    let is_later_version = query.opt().is_some_and(|options| options.version > 0);
    *reply.opt_mut() = query.opt().map(|_| OPT {
        opt_codes: Vec::new(),
        udp_packet_size: QUERY_BYTES_MAX as u16,
        version: 0,
    });
    reply.questions.clone_from(&query.questions);
    *reply.rcode_mut() = match query.questions.as_slice() {
        _ if is_later_version => RCODE::BADVERS,
        _ if query.opcode() != OPCODE::StandardQuery => RCODE::NotImplemented,
        [question] if matches!(question.qclass, QCLASS::CLASS(CLASS::IN) | QCLASS::ANY) => {
            fill(&mut reply, zone, view, (&question.qname, question.qtype))
        }
        [_] => RCODE::Refused,
        _ => RCODE::FormatError,
    };
    let bytes = reply.build_bytes_vec_compressed().ok()?;
    if bytes.len() <= ANSWER_BYTES_MAX {
        return Some(bytes);
    }
    for section in [&mut reply.answers, &mut reply.name_servers, &mut reply.additional_records] {
        section.clear();
    }
    reply.set_flags(PacketFlag::TRUNCATION);
    reply.build_bytes_vec_compressed().ok()
}

/// Returns a format error with the ID of an unparsable datagram, unless the datagram is itself a response.
fn malformed(datagram: &[u8]) -> Option<Vec<u8>> {
    let [high, low, flags, ..] = *datagram else { return None };
    let is_query = datagram.len() >= 12 && flags & 0x80 == 0;
    let mut reply = Packet::new_reply(u16::from_be_bytes([high, low]));
    *reply.rcode_mut() = RCODE::FormatError;
    is_query.then(|| reply.build_bytes_vec().ok()).flatten()
}

fn fill<'a>(
    reply: &mut Packet<'a>,
    zone: &Name<'a>,
    view: &'a View,
    (name, kind): (&Name<'a>, QTYPE),
) -> RCODE {
    let wants = |record: TYPE| kind == QTYPE::TYPE(record) || kind == QTYPE::ANY;
    let own = view.nodes.first().map_or("", |(name, _)| name);
    let within = |label: &'a str| name_of(label, zone);
    let soa = || {
        let (mname, rname) = (within(own), within("hostmaster"));
        let (refresh, retry, expire, minimum) = (60, 60, 600, SERVICE_TTL);
        let soa = SOA { mname, rname, serial: 1, refresh, retry, expire, minimum };
        record(zone.clone(), SERVICE_TTL, RData::SOA(soa))
    };
    if name == zone {
        reply.set_flags(PacketFlag::AUTHORITATIVE_ANSWER);
        if wants(TYPE::SOA) {
            reply.answers.push(soa());
        }
        if wants(TYPE::NS) {
            for (node, address) in view.nodes.iter().take(SERVERS_MAX) {
                reply.answers.push(record(zone.clone(), NODE_TTL, RData::NS(NS(within(node)))));
                reply.additional_records.push(record(within(node), NODE_TTL, data_of(*address)));
            }
        }
        if reply.answers.is_empty() {
            reply.name_servers.push(soa());
        }
        return RCODE::NoError;
    }
    if !name.is_subdomain_of(zone) {
        return RCODE::Refused;
    }
    reply.set_flags(PacketFlag::AUTHORITATIVE_ANSWER);
    let services = view.services.iter().map(|(label, address)| (label, *address, SERVICE_TTL));
    let nodes = view.nodes.iter().map(|(label, address)| (label, *address, NODE_TTL));
    let found = services.chain(nodes).find(|(label, ..)| within(label) == *name);
    let Some((_, address, ttl)) = found else {
        reply.name_servers.push(soa());
        return RCODE::NameError;
    };
    if wants(if address.is_ipv4() { TYPE::A } else { TYPE::AAAA }) {
        reply.answers.push(record(name.clone(), ttl, data_of(address)));
    } else {
        reply.name_servers.push(soa());
    }
    RCODE::NoError
}

fn name_of<'a>(label: &'a str, zone: &Name<'a>) -> Name<'a> {
    let first = simple_dns::Label::new_unchecked(label.as_bytes());
    let labels: Vec<_> = std::iter::once(first).chain(zone.get_labels().iter().cloned()).collect();
    Name::new_with_labels(&labels)
}

fn record<'a>(name: Name<'a>, ttl: u32, data: RData<'a>) -> ResourceRecord<'a> {
    ResourceRecord::new(name, CLASS::IN, ttl, data)
}

fn data_of<'a>(address: IpAddr) -> RData<'a> {
    match address {
        IpAddr::V4(address) => RData::A(A::from(address)),
        IpAddr::V6(address) => RData::AAAA(AAAA::from(address)),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use simple_dns::Question;

    use super::*;

    fn view() -> View {
        let nodes = (1..=9).map(|node| (format!("node-{node}"), IpAddr::from([192, 0, 2, node])));
        let six: IpAddr = "2001:db8::5".parse().unwrap();
        View {
            services: vec![("mail".to_owned(), [192, 0, 2, 3].into()), ("wiki".to_owned(), six)],
            nodes: nodes.collect(),
        }
    }

    fn query(name: &str, kind: TYPE) -> Packet<'_> {
        let mut query = Packet::new_query(77);
        let name = Name::new(name).unwrap();
        query.questions.push(Question::new(name, kind.into(), CLASS::IN.into(), false));
        query
    }

    /// Returns the response code, the answers as text, and the number of authority records.
    fn ask(query: &Packet<'_>) -> (RCODE, Vec<String>, usize) {
        let zone = Name::new("home.example").unwrap();
        let bytes = answer(&zone, &view(), &query.build_bytes_vec().unwrap()).unwrap();
        assert!(bytes.len() <= ANSWER_BYTES_MAX);
        let reply = Packet::parse(&bytes).unwrap();
        assert_eq!((reply.id(), reply.has_flags(PacketFlag::RESPONSE)), (77, true));
        let text = |record: &ResourceRecord<'_>| match &record.rdata {
            RData::A(address) => std::net::Ipv4Addr::from(address.clone()).to_string(),
            RData::AAAA(address) => std::net::Ipv6Addr::from(address.clone()).to_string(),
            RData::NS(name) => name.to_string(),
            other => format!("{:?}", other.type_code()),
        };
        (reply.rcode(), reply.answers.iter().map(text).collect(), reply.name_servers.len())
    }

    #[test]
    fn services_and_nodes_have_addresses_and_other_names_do_not_exist() {
        let found = |address: &str| (RCODE::NoError, vec![address.to_owned()], 0);
        assert_eq!(ask(&query("mail.home.example", TYPE::A)), found("192.0.2.3"));
        assert_eq!(ask(&query("MAIL.Home.Example", TYPE::A)), found("192.0.2.3"));
        assert_eq!(ask(&query("wiki.home.example", TYPE::AAAA)), found("2001:db8::5"));
        assert_eq!(ask(&query("node-9.home.example", TYPE::A)), found("192.0.2.9"));
        assert_eq!(ask(&query("home.example", TYPE::SOA)), found("SOA"));
        let servers: Vec<String> = (1..=4).map(|node| format!("node-{node}.home.example")).collect();
        assert_eq!(ask(&query("home.example", TYPE::NS)), (RCODE::NoError, servers, 0));
        // A name without a record of that type, a nonexistent name, and a name outside the zone.
        assert_eq!(ask(&query("mail.home.example", TYPE::AAAA)), (RCODE::NoError, vec![], 1));
        assert_eq!(ask(&query("a.mail.home.example", TYPE::A)), (RCODE::NameError, vec![], 1));
        assert_eq!(ask(&query("mail.example", TYPE::A)), (RCODE::Refused, vec![], 0));
    }

    #[test]
    fn unsupported_versions_and_opcodes_are_rejected() {
        let mut extended = query("mail.home.example", TYPE::A);
        let options = |version| OPT { opt_codes: Vec::new(), udp_packet_size: 4_096, version };
        *extended.opt_mut() = Some(options(0));
        assert_eq!(ask(&extended).0, RCODE::NoError);
        *extended.opt_mut() = Some(options(1));
        assert_eq!(ask(&extended).0, RCODE::BADVERS);
        let mut update = query("mail.home.example", TYPE::A);
        *update.opcode_mut() = OPCODE::ServerStatusRequest;
        assert_eq!(ask(&update).0, RCODE::NotImplemented);
    }

    /// Otherwise two servers could reply to each other forever.
    #[test]
    fn responses_are_ignored() {
        let zone = Name::new("home.example").unwrap();
        let reply = query("mail.home.example", TYPE::A).into_reply().build_bytes_vec().unwrap();
        assert_eq!(answer(&zone, &view(), &reply), None);
        assert_eq!(answer(&zone, &view(), &reply[..13]), None);
    }

    proptest! {
        #[test]
        fn responses_are_bounded(bytes in proptest::collection::vec(any::<u8>(), 0..80), flips in 0..40_usize) {
            let zone = Name::new("home.example").unwrap();
            let mut asked = query("mail.home.example", TYPE::A).build_bytes_vec().unwrap();
            for (at, byte) in bytes.iter().enumerate().take(flips) {
                let at = at * 7 % asked.len();
                asked[at] ^= byte;
            }
            for datagram in [&bytes, &asked] {
                let answered = answer(&zone, &view(), datagram);
                prop_assert!(answered.is_none_or(|bytes| bytes.len() <= ANSWER_BYTES_MAX + 400));
            }
        }
    }
}
