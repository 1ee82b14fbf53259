//! CoreDNS's `template`: responses that are made from the question. Of Go's templates only plain references are understood.

use coracle_apimachinery::regexp::{Captures, Exhausted, Regex, Steps};
use coracle_common::dns::wire;
use hickory_proto::op::{Message, Query, ResponseCode};
use hickory_proto::rr::rdata::CNAME;
use hickory_proto::rr::{Name, RData, Record, RecordType};

use super::corefile::{self, Directive, Problem, Zones};

/// Seconds for a record that names none, as in CoreDNS.
const DEFAULT_TTL: u32 = 3600;
/// Longest text of a record.
const MAX_RECORD: usize = 1024;

/// One template.
#[derive(Debug)]
pub struct Template {
    record_type: RecordType,
    zones: Zones,
    /// Without any, all names match.
    patterns: Vec<Regex>,
    code: ResponseCode,
    /// Answer, authority, additional.
    sections: [Vec<Vec<Piece>>; 3],
    /// Names that continue to the next source when no pattern matches.
    pub fallthrough: Zones,
}

/// A part of the text of a record.
#[derive(Debug)]
enum Piece {
    Text(String),
    Name,
    Zone,
    Type,
    Group(String),
    Match(usize),
}

/// The text that a template produced is not a record.
#[derive(Debug)]
pub struct InvalidRecord;

impl Template {
    /// `zones` are those of the server block.
    pub fn parse(directive: &Directive, zones: &[Name]) -> Result<Self, Problem> {
        let arguments = directive.arguments();
        let (record_type, own_zones) = match arguments.as_slice() {
            [class, record_type, zones @ ..] if ["IN", "ANY"].iter().any(|it| it.eq_ignore_ascii_case(class)) => {
                (directive.record_type(record_type)?, zones)
            }
            _ => return Err(directive.problem("expected IN or ANY, a record type and optional zones")),
        };
        let mut template = Self {
            record_type,
            zones: if own_zones.is_empty() { Zones(zones.to_vec()) } else { directive.zones(own_zones)? },
            patterns: Vec::new(),
            code: ResponseCode::NoError,
            sections: Default::default(),
            fallthrough: Zones::default(),
        };
        for option in &directive.children {
            template.set(option).map_err(|problem| directive.problem(problem))?;
        }
        Ok(template)
    }

    fn set(&mut self, option: &Directive) -> Result<(), Problem> {
        let arguments = option.arguments();
        let section = ["answer", "authority", "additional"].iter().position(|name| *name == option.name());
        match (section, option.name(), arguments.as_slice()) {
            (Some(section), _, records) => {
                for record in records {
                    self.sections[section].push(pieces(option, record)?);
                }
            }
            (_, "match", patterns) => {
                for pattern in patterns {
                    self.patterns.push(option.pattern(pattern)?);
                }
            }
            (_, "rcode", ["NOERROR"]) => self.code = ResponseCode::NoError,
            (_, "rcode", ["NXDOMAIN"]) => self.code = ResponseCode::NXDomain,
            (_, "rcode", ["SERVFAIL"]) => self.code = ResponseCode::ServFail,
            (_, "rcode", ["REFUSED"]) => self.code = ResponseCode::Refused,
            (_, "fallthrough", zones) => self.fallthrough = option.zones(zones)?,
            // Aliases are always followed.
            (_, "upstream", _) => {}
            _ => {
                let expected = "expected match, answer, authority, additional, fallthrough or rcode NOERROR|NXDOMAIN|SERVFAIL|REFUSED";
                return Err(option.problem(expected));
            }
        }
        Ok(())
    }

    /// Whether zone and type apply.
    pub fn covers(&self, question: &Query) -> bool {
        let types = [self.record_type, question.query_type];
        (types[0] == types[1] || types.contains(&RecordType::ANY)) && self.zones.contains(&question.name)
    }

    /// `None` when the name does not match; otherwise the groups of the pattern, if there is one.
    pub fn captures<'a>(&self, name: &'a str, steps: &mut Steps) -> Result<Option<Option<Captures<'a>>>, Exhausted> {
        let found = self.patterns.iter().find_map(|pattern| pattern.captures(name, steps).transpose()).transpose()?;
        Ok((found.is_some() || self.patterns.is_empty()).then_some(found))
    }

    /// Adds the records. Returns the target of an alias that has to be resolved next.
    pub fn answer(
        &self,
        response: &mut Message,
        question: &Query,
        name: &str,
        captures: &Option<Captures<'_>>,
    ) -> Result<Option<Name>, InvalidRecord> {
        let expand = |piece: &Piece| match piece {
            Piece::Text(text) => text.clone(),
            Piece::Name => name.to_owned(),
            Piece::Zone => {
                self.zones.0.iter().find(|it| it.zone_of(&question.name)).map(wire::text).unwrap_or_default()
            }
            Piece::Type => question.query_type.to_string(),
            Piece::Group(name) => captures.as_ref().map_or("", |captures| captures.name(name)).to_owned(),
            Piece::Match(number) => captures.as_ref().map_or("", |captures| captures.get(*number)).to_owned(),
        };
        let targets = [&mut response.answers, &mut response.authorities, &mut response.additionals];
        for (section, target) in self.sections.iter().zip(targets) {
            for pieces in section {
                target.push(record(&pieces.iter().map(expand).collect::<String>()).ok_or(InvalidRecord)?);
            }
        }
        response.metadata.response_code = self.code;
        let follows = !self.sections[0].is_empty() && matches!(question.query_type, RecordType::A | RecordType::AAAA);
        Ok(match response.answers.last().map(|record| &record.data) {
            Some(RData::CNAME(CNAME(target))) if follows => Some(target.clone()),
            _ => None,
        })
    }
}

fn pieces(option: &Directive, text: &str) -> Result<Vec<Piece>, Problem> {
    if text.len() > MAX_RECORD {
        return Err(option.problem(format!("expected a record of at most {MAX_RECORD} bytes")));
    }
    let unknown = || option.problem("expected {{ .Name }}, .Zone, .Class, .Type, .Group.NAME or index .Match NUMBER");
    let (mut pieces, mut rest) = (Vec::new(), text);
    while let Some((before, after)) = rest.split_once("{{") {
        let (action, after) = after.split_once("}}").ok_or_else(unknown)?;
        pieces.push(Piece::Text(before.to_owned()));
        pieces.push(match action.split_whitespace().collect::<Vec<_>>().as_slice() {
            [".Name"] => Piece::Name,
            [".Zone"] => Piece::Zone,
            [".Type"] => Piece::Type,
            [".Class"] => Piece::Text("IN".to_owned()),
            ["index", ".Match", number] => Piece::Match(number.parse().map_err(|_| unknown())?),
            [field] => Piece::Group(field.strip_prefix(".Group.").ok_or_else(unknown)?.to_owned()),
            _ => return Err(unknown()),
        });
        rest = after;
    }
    pieces.push(Piece::Text(rest.to_owned()));
    // A record that depends on nothing but the name can be checked now.
    let sample = pieces.iter().map(|piece| match piece {
        Piece::Text(text) => Some(text.as_str()),
        Piece::Name | Piece::Zone => Some("example.org."),
        _ => None,
    });
    if sample.collect::<Option<String>>().is_some_and(|sample| record(&sample).is_none()) {
        return Err(
            option.problem("expected NAME [TTL] [IN] TYPE DATA of type A, AAAA, CNAME, MX, NS, PTR, SOA, SRV or TXT")
        );
    }
    Ok(pieces)
}

/// Parses `NAME [TTL] [IN] TYPE DATA`. All names are absolute.
pub fn record(text: &str) -> Option<Record> {
    use RecordType::{A, AAAA, MX, NS, PTR, SOA, SRV, TXT};
    let (owner, mut rest) = text.trim().split_once(char::is_whitespace)?;
    let mut ttl = DEFAULT_TTL;
    let record_type = loop {
        let word;
        (word, rest) = rest.trim_start().split_once(char::is_whitespace)?;
        match word.parse() {
            Ok(seconds) => ttl = seconds,
            Err(_) if word.eq_ignore_ascii_case("IN") => {}
            Err(_) => break corefile::record_type(word)?,
        }
    };
    let known = matches!(record_type, A | AAAA | RecordType::CNAME | MX | NS | PTR | SOA | SRV | TXT);
    let mut data = known.then(|| RData::try_from_str(record_type, rest).ok())??;
    if let RData::CNAME(CNAME(target)) = &mut data {
        target.set_fqdn(true);
    }
    Some(Record::from_rdata(wire::name(owner)?, ttl, data))
}
