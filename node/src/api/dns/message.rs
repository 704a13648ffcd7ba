//! Logic: reads a query and writes its response (RFC 1035), with EDNS (RFC 6891) if the query has it.

use std::net::IpAddr;

use domain::base::iana::{Class, Opcode, OptRcode, Rcode};
use domain::base::opt::OptRecord;
use domain::base::{Message, MessageBuilder, Question, Rtype, StaticCompressor, ToName};

use super::budget::Budget;
use super::view::View;
use super::zone::{Found, Name, Zone};
use crate::limits::{DNS_AMPLIFICATION_MAX, DNS_DATAGRAM_BYTES_MAX};

/// The datagram size that every resolver accepts.
const DATAGRAM_BYTES_MIN: u16 = 512;

/// Records in a query besides its question: an OPT record, a signature, and the SOA record of an IXFR.
const QUERY_RECORDS_MAX: u32 = 3;

/// How a query arrived.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Transport {
    Udp,
    /// Over UDP, while the budget for large responses is spent.
    Throttled,
    Tcp,
}

/// What could be read of a query.
#[derive(Default)]
struct Query<'a> {
    question: Option<Question<Name>>,
    edns: Option<OptRecord<&'a [u8]>>,
}

/// `None` if the message is malformed. The counts are checked first, because each name may take long to decompress.
fn read<'a>(message: &'a Message<&'a [u8]>) -> Option<Query<'a>> {
    let counts = message.header_counts();
    let records: u32 = [counts.ancount(), counts.nscount(), counts.arcount()].map(u32::from).iter().sum();
    if counts.qdcount() > 1 || records > QUERY_RECORDS_MAX {
        return None;
    }
    let question = message.question().next().transpose().ok()?;
    let question = question.map(|it| Question::new(it.qname().to_vec(), it.qtype(), it.qclass()));
    let (mut options, edns) = (0, message.opt());
    for record in message.additional().ok()? {
        let record = record.ok()?;
        if record.rtype() == Rtype::OPT {
            options += if record.owner().is_root() { 1 } else { return None };
        }
    }
    (options == u32::from(edns.is_some())).then_some(Query { question, edns })
}

/// Returns the response to a datagram that arrived in `second`, truncated if it exceeds the budget.
pub(super) fn answer_datagram(
    (zone, view): (&Zone, &View),
    (budget, second): (&mut Budget, u64),
    asker: IpAddr,
    bytes: &[u8],
) -> Option<Vec<u8>> {
    let whole = answer(zone, view, (asker, Transport::Udp), bytes)?;
    if budget.admits(second, bytes.len(), whole.len()) {
        return Some(whole);
    }
    answer(zone, view, (asker, Transport::Throttled), bytes)
}

/// Returns the response to a message, or `None` if it is not a query.
pub(super) fn answer(
    zone: &Zone,
    view: &View,
    (asker, transport): (IpAddr, Transport),
    bytes: &[u8],
) -> Option<Vec<u8>> {
    let message = Message::from_octets(bytes).ok().filter(|message| !message.header().qr())?;
    let query = read(&message).unwrap_or_default();
    let is_later_version = query.edns.as_ref().is_some_and(|edns| edns.version() > 0);
    let mut found: Found = match &query.question {
        // The low bits of BADVERS.
        _ if is_later_version => Rcode::NOERROR.into(),
        _ if message.header().opcode() != Opcode::QUERY => Rcode::NOTIMP.into(),
        None => Rcode::FORMERR.into(),
        Some(question) if ![Class::IN, Class::ANY].contains(&question.qclass()) => Rcode::REFUSED.into(),
        Some(question) => zone.find(view, asker.to_canonical(), question.qname(), question.qtype()),
    };
    let bytes_max = match (transport, &query.edns) {
        (Transport::Tcp, _) => u16::MAX,
        (Transport::Throttled, _) => {
            (bytes.len() * DNS_AMPLIFICATION_MAX).min(DATAGRAM_BYTES_MIN.into()) as u16
        }
        (_, Some(edns)) => edns.udp_payload_size().clamp(DATAGRAM_BYTES_MIN, DNS_DATAGRAM_BYTES_MAX),
        (_, None) => DATAGRAM_BYTES_MIN,
    };
    let is_authoritative = found.authority.is_some() || !found.answers.is_empty();
    let write = |found: &Found, is_truncated| {
        let mut builder = MessageBuilder::from_target(StaticCompressor::new(Vec::new())).ok()?;
        let (header, asked) = (builder.header_mut(), message.header());
        header.set_id(asked.id());
        header.set_opcode(asked.opcode());
        header.set_rd(asked.rd());
        header.set_cd(asked.cd());
        header.set_qr(true);
        header.set_aa(is_authoritative);
        header.set_tc(is_truncated);
        header.set_rcode(found.code);
        write_sections(builder, &query, found).filter(|bytes| bytes.len() <= bytes_max.into())
    };
    // The addresses of the name servers are optional, because the response is not a referral.
    write(&found, false)
        .or_else(|| {
            found.glue.clear();
            write(&found, false)
        })
        .or_else(|| write(&found.code.into(), true))
}

fn write_sections(
    builder: MessageBuilder<StaticCompressor<Vec<u8>>>,
    query: &Query<'_>,
    found: &Found,
) -> Option<Vec<u8>> {
    let mut section = builder.question();
    query.question.iter().try_for_each(|question| section.push(question)).ok()?;
    let mut section = section.answer();
    found.answers.iter().try_for_each(|record| section.push(record)).ok()?;
    let mut section = section.authority();
    found.authority.iter().try_for_each(|record| section.push(record)).ok()?;
    let mut section = section.additional();
    found.glue.iter().try_for_each(|record| section.push(record)).ok()?;
    if let Some(edns) = &query.edns {
        let written = section.opt(|own| {
            own.set_udp_payload_size(DNS_DATAGRAM_BYTES_MAX);
            own.set_dnssec_ok(edns.dnssec_ok());
            if edns.version() > 0 {
                own.set_rcode(OptRcode::BADVERS);
            }
            Ok(())
        });
        written.ok()?;
    }
    Some(section.finish().into_target())
}
