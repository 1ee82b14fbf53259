//! What functions do. Those of the language are here; those of the libraries are `kube-cel`'s.

use super::ast::Binary;
use super::compare::{equal, position, sort, within};
use super::url::{self, Url};
use super::value::{List, Text, Value, print_duration, timestamp};
use super::{Budget, Failure, Host, foreign, patterns};
use coracle_apimachinery::duration;
use jiff::Timestamp;
use jiff::tz::TimeZone;
use kube_cel::cel::objects::Value as Foreign;
use serde_json::{Value as Json, json};
use std::net::IpAddr;
use std::sync::Arc;

/// Upstream's limit for `lists.range`.
const RANGE_MAX: i64 = 1_000_000;

type Outcome<'a> = Result<Value<'a>, Failure>;

fn fail<'a>(text: impl Into<String>) -> Outcome<'a> {
    Err(Failure::Error(text.into()))
}

/// `a + b`, `a - b`, `a * b`, `a / b`, `a % b`; lists aside.
pub fn arithmetic<'a>(operator: Binary, a: &Value<'a>, b: &Value<'a>) -> Outcome<'a> {
    let overflow = || Failure::Error("integer overflow".to_owned());
    match (a, b) {
        (Value::Int(a), Value::Int(b)) => match operator {
            Binary::Divide if *b == 0 => fail("division by zero"),
            Binary::Remainder if *b == 0 => fail("modulus by zero"),
            Binary::Add => a.checked_add(*b).map(Value::Int).ok_or_else(overflow),
            Binary::Subtract => a.checked_sub(*b).map(Value::Int).ok_or_else(overflow),
            Binary::Multiply => a.checked_mul(*b).map(Value::Int).ok_or_else(overflow),
            Binary::Divide => a.checked_div(*b).map(Value::Int).ok_or_else(overflow),
            _ => a.checked_rem(*b).map(Value::Int).ok_or_else(overflow),
        },
        (Value::Uint(a), Value::Uint(b)) => match operator {
            Binary::Divide if *b == 0 => fail("division by zero"),
            Binary::Remainder if *b == 0 => fail("modulus by zero"),
            Binary::Add => a.checked_add(*b).map(Value::Uint).ok_or_else(overflow),
            Binary::Subtract => a.checked_sub(*b).map(Value::Uint).ok_or_else(overflow),
            Binary::Multiply => a.checked_mul(*b).map(Value::Uint).ok_or_else(overflow),
            Binary::Divide => a.checked_div(*b).map(Value::Uint).ok_or_else(overflow),
            _ => a.checked_rem(*b).map(Value::Uint).ok_or_else(overflow),
        },
        (Value::Double(a), Value::Double(b)) => Ok(Value::Double(match operator {
            Binary::Add => a + b,
            Binary::Subtract => a - b,
            Binary::Multiply => a * b,
            Binary::Divide => a / b,
            _ => return Err(Failure::NoSuchOverload),
        })),
        (Value::String(a), Value::String(b)) if operator == Binary::Add => {
            Ok(Value::string(format!("{}{}", &**a, &**b)))
        }
        (Value::Bytes(a), Value::Bytes(b)) if operator == Binary::Add => {
            Ok(Value::Bytes(Arc::new([a.as_slice(), b.as_slice()].concat())))
        }
        _ => time(operator, a, b),
    }
}

fn time<'a>(operator: Binary, a: &Value<'a>, b: &Value<'a>) -> Outcome<'a> {
    let overflow = || Failure::Error("timestamp overflow".to_owned());
    match (operator, a, b) {
        (Binary::Add, Value::Timestamp(time), Value::Duration(by))
        | (Binary::Add, Value::Duration(by), Value::Timestamp(time)) => {
            time.checked_add(*by).map(Value::Timestamp).map_err(|_| overflow())
        }
        (Binary::Subtract, Value::Timestamp(time), Value::Duration(by)) => {
            time.checked_sub(*by).map(Value::Timestamp).map_err(|_| overflow())
        }
        (Binary::Subtract, Value::Timestamp(a), Value::Timestamp(b)) => Ok(Value::Duration(a.duration_since(*b))),
        (Binary::Add, Value::Duration(a), Value::Duration(b)) => {
            a.checked_add(*b).map(Value::Duration).ok_or_else(overflow)
        }
        (Binary::Subtract, Value::Duration(a), Value::Duration(b)) => {
            a.checked_sub(*b).map(Value::Duration).ok_or_else(overflow)
        }
        _ => Err(Failure::NoSuchOverload),
    }
}

/// A value as error texts and `string()` print it.
pub fn print(value: &Value<'_>) -> String {
    match value {
        Value::String(text) => text.to_string(),
        Value::Bool(value) => value.to_string(),
        Value::Int(number) => number.to_string(),
        Value::Uint(number) => number.to_string(),
        Value::Double(number) => number.to_string(),
        Value::Timestamp(time) => time.to_string(),
        Value::Duration(duration) => print_duration(*duration),
        other => other.type_name().to_owned(),
    }
}

/// Calls a function; `args` begin with what it is called on.
pub fn call<'a>(name: &str, is_method: bool, args: &[Value<'a>], budget: &mut Budget) -> Outcome<'a> {
    use Value::{Bool, Bytes, Duration, Int, List as L, Map, Optional, String as S, Timestamp as T};
    Ok(match (name, args) {
        ("size", [S(text)]) => {
            // Upstream counts no length. Characters are counted quickly, but not for nothing.
            budget.spend(text.len() as u64 / 1000)?;
            Int(text.chars().count() as i64)
        }
        ("size", [value @ (Bytes(_) | L(_) | Map(_))]) => Int(value.size() as i64),
        ("type", [Value::Foreign(Foreign::Opaque(value))]) => {
            Value::Type(Text::Shared(value.runtime_type_name().into()))
        }
        ("type", [value]) => Value::Type(Text::Borrowed(value.type_name())),
        ("dyn", [value]) => value.clone(),
        ("bool" | "int" | "uint" | "double" | "string" | "bytes" | "timestamp" | "duration", [value])
            if !matches!(value, Value::Foreign(_)) =>
        {
            if matches!(value, S(_)) && name != "string" {
                // Upstream charges one unit for parsing a text of any length.
                budget.spend(value.size() / 100)?;
            }
            return convert(name, value);
        }
        ("contains", [S(text), S(part)]) => Bool(text.contains(&**part)),
        ("startsWith", [S(text), S(part)]) => Bool(text.starts_with(&**part)),
        ("endsWith", [S(text), S(part)]) => Bool(text.ends_with(&**part)),
        ("matches", [S(text), S(pattern)]) => {
            Bool(patterns::search(text, pattern, budget, |regex, steps| regex.is_match(text, steps))?)
        }
        ("find", [S(text), S(pattern)]) => {
            let found = patterns::search(text, pattern, budget, |regex, steps| regex.find_all(text, 1, steps))?;
            Value::string(found.first().copied().unwrap_or_default())
        }
        ("findAll", [S(text), S(pattern), most @ ..]) => {
            let most = match most {
                [Int(most)] => usize::try_from(*most).unwrap_or(usize::MAX),
                _ => usize::MAX,
            };
            let all = patterns::search(text, pattern, budget, |regex, steps| regex.find_all(text, most, steps))?;
            // Upstream charges nothing for the empty expression, which matches everywhere.
            budget.spend(all.len() as u64)?;
            return Value::list(all.into_iter().map(Value::string).collect());
        }
        // `kube-cel` has functions of these names that compile without limits.
        ("matches" | "find" | "findAll", _) => return Err(Failure::NoSuchOverload),
        ("indexOf" | "lastIndexOf", [S(text), S(part), offset @ Int(_)]) if part.is_empty() => {
            place(text, Some(character(text, std::slice::from_ref(offset), 0)?.unwrap_or(text.len())))
        }
        ("indexOf", [S(text), S(part), from @ ..]) => {
            let from = character(text, from, 0)?;
            let found = from.and_then(|from| Some(from + text[from..].find(&**part)?));
            place(text, found)
        }
        ("lastIndexOf", [S(text), S(part), last @ ..]) => {
            let Some(last) = character(text, last, text.len())? else { return Ok(Int(-1)) };
            let end = text.floor_char_boundary(last.saturating_add(part.len()));
            place(text, text[..end].rfind(&**part))
        }
        ("includes", [L(list), wanted]) => Bool(position(list, wanted, budget)?.is_some()),
        ("includes", [single, wanted]) => Bool(equal(single, wanted, budget)?),
        ("optional.none", []) => Optional(None),
        ("optional.of", [value]) => return Value::optional(Some(value.clone())),
        ("optional.ofNonZeroValue", [value]) => return Value::optional((!value.is_zero()).then(|| value.clone())),
        ("hasValue", [Optional(inner)]) => Bool(inner.is_some()),
        ("value", [Optional(Some(inner))]) => inner.of.clone(),
        ("value", [Optional(None)]) => return fail("optional.none() dereference"),
        ("sign", [Value::Foreign(_)]) => return foreign::call(name, true, args, budget),
        ("lists.range", [Int(count)]) if *count < 0 => {
            return fail(format!("lists.range: size must be non-negative, got {count}"));
        }
        ("lists.range", [Int(count)]) if *count > RANGE_MAX => {
            return fail(format!("lists.range: size {count} exceeds maximum allowed ({RANGE_MAX})"));
        }
        ("lists.range", [Int(count)]) => {
            budget.spend(count.unsigned_abs())?;
            return Value::list((0..*count).map(Int).collect());
        }
        (getter, [Duration(span)]) if getter.starts_with("get") => Int(match getter {
            "getHours" => span.as_hours(),
            "getMinutes" => span.as_mins(),
            "getSeconds" => span.as_secs(),
            "getMilliseconds" => i64::try_from(span.as_millis()).unwrap_or(i64::MAX),
            _ => return Err(Failure::NoSuchOverload),
        }),
        (getter, [T(time), zone @ ..]) if getter.starts_with("get") => return calendar(getter, *time, zone),
        ("url", [S(text)]) => return Url::parse(text, budget),
        ("isURL", [S(text)]) if url::has_stray_characters(text) => Value::Bool(false),
        (getter, [Value::Foreign(value)]) if let Some(url) = Url::of(value) => return url.get(getter, budget),
        ("format.named", [_]) => {
            let format = foreign::call(name, is_method, args, budget)?;
            return Value::optional(Some(format).filter(|format| !matches!(format, Value::Null)));
        }
        ("validate", [Value::Foreign(format), S(text)]) if let Some(check) = foreign::name_format(format) => {
            let faults: Vec<Value<'a>> = check(text).into_iter().map(Value::string).collect();
            return Value::optional((!faults.is_empty()).then(|| Value::list(faults)).transpose()?);
        }
        ("isCIDR", [S(text)]) if !has_strict_address(text) => Value::Bool(false),
        ("cidr", [S(text)]) | ("containsCIDR", [_, S(text)]) if !has_strict_address(text) => {
            return fail("network address parse error during conversion from string");
        }
        ("replace", [S(text), S(from), S(to), ..]) => {
            // Upstream counts the text alone, however long the replacement makes it.
            let places = if from.is_empty() { text.len() + 1 } else { text.matches(&**from).count() };
            budget.spend((places as u64).saturating_mul(to.len() as u64).div_ceil(10))?;
            return foreign::call(name, is_method, args, budget);
        }
        ("join", [L(list), ..]) => {
            let separator = args.get(1).map_or(0, Value::size);
            let length = list.iter().map(|item| item.size() + separator).sum::<u64>();
            budget.spend(length.div_ceil(10))?;
            return foreign::call(name, is_method, args, budget);
        }
        ("format", [S(format), L(items)]) => {
            budget.spend(format_length(format, items).div_ceil(10))?;
            return foreign::call(name, is_method, args, budget);
        }
        (_, [L(list), rest @ ..]) => match lists(name, list, rest, budget)? {
            Some(value) => value,
            None => return foreign::call(name, is_method, args, budget),
        },
        _ => return foreign::call(name, is_method, args, budget),
    })
}

/// Whether Go accepts the address of a CIDR. `kube-cel` also takes leading zeros, and `::` between eight groups.
fn has_strict_address(cidr: &str) -> bool {
    cidr.split_once('/').is_some_and(|(address, _)| address.parse::<IpAddr>().is_ok())
}

/// Where the character is whose number an optional argument gives, in bytes; none when the text is shorter.
fn character(text: &str, number: &[Value<'_>], otherwise: usize) -> Result<Option<usize>, Failure> {
    let [Value::Int(number)] = number else { return Ok(Some(otherwise)) };
    let number = usize::try_from(*number).map_err(|_| Failure::Error(format!("index out of range: {number}")))?;
    Ok(text.char_indices().map(|(at, _)| at).chain([text.len()]).nth(number))
}

/// A place in bytes as the number of its character, -1 for none.
fn place<'a>(text: &str, found: Option<usize>) -> Value<'a> {
    Value::Int(found.map_or(-1, |at| text[..at].chars().count() as i64))
}

/// Functions of lists that compare or rearrange items; none for others.
fn lists<'a>(
    name: &str,
    list: &List<'a>,
    args: &[Value<'a>],
    budget: &mut Budget,
) -> Result<Option<Value<'a>>, Failure> {
    let place = |found: Option<usize>| Value::Int(found.map_or(-1, |at| at as i64));
    Ok(Some(match (name, args) {
        ("first", []) => Value::optional(list.get(0))?,
        ("last", []) => Value::optional(list.len().checked_sub(1).and_then(|at| list.get(at)))?,
        ("sets.contains", [Value::List(other)]) => Value::Bool(within(other, list, budget)?),
        ("sets.equivalent", [Value::List(other)]) => {
            Value::Bool(within(other, list, budget)? && within(list, other, budget)?)
        }
        ("sets.intersects", [Value::List(other)]) => {
            for item in list.iter() {
                if position(other, &item, budget)?.is_some() {
                    return Ok(Some(Value::Bool(true)));
                }
            }
            Value::Bool(false)
        }
        ("indexOf", [item]) => place(position(list, item, budget)?),
        ("lastIndexOf", [item]) => {
            let Value::List(reversed) = reverse(list)? else { return Ok(None) };
            place(position(&reversed, item, budget)?.map(|at| list.len() - 1 - at))
        }
        ("optional.unwrap" | "unwrapOpt", []) => {
            let values = list.iter().filter_map(|item| match item {
                Value::Optional(inner) => inner.map(|inner| Ok(inner.of.clone())),
                _ => Some(Err(Failure::NoSuchOverload)),
            });
            Value::list(values.collect::<Result<_, _>>()?)?
        }
        ("reverse", []) => reverse(list)?,
        ("distinct", []) => {
            let mut kept: Vec<Value<'a>> = Vec::new();
            'items: for item in list.iter() {
                for known in &kept {
                    if equal(known, &item, budget)? {
                        continue 'items;
                    }
                }
                kept.push(item);
            }
            Value::list(kept)?
        }
        ("sort", []) => {
            let mut pairs: Vec<(Value<'a>, Value<'a>)> = list.iter().map(|item| (item, Value::Null)).collect();
            sort(&mut pairs, budget)?;
            Value::list(pairs.into_iter().map(|(item, _)| item).collect())?
        }
        ("slice", [Value::Int(from), Value::Int(to)]) => {
            let bounds = (usize::try_from(*from), usize::try_from(*to));
            let (Ok(from), Ok(to)) = bounds else {
                return Err(Failure::Error("negative indexes not supported".into()));
            };
            if from > to || to > list.len() {
                return Err(Failure::Error(format!("cannot slice({from}, {to}), list is length {}", list.len())));
            }
            Value::list(list.iter().skip(from).take(to - from).collect())?
        }
        ("flatten", levels) => {
            let levels = match levels {
                [Value::Int(levels)] if *levels < 0 => return Err(Failure::Error("level must be non-negative".into())),
                [Value::Int(levels)] => *levels,
                _ => 1,
            };
            let mut all = Vec::new();
            flatten(list, levels, &mut all, budget)?;
            Value::list(all)?
        }
        _ => return Ok(None),
    }))
}

fn reverse<'a>(list: &List<'a>) -> Outcome<'a> {
    let mut items: Vec<Value<'a>> = list.iter().collect();
    items.reverse();
    Value::list(items)
}

fn flatten<'a>(list: &List<'a>, levels: i64, all: &mut Vec<Value<'a>>, budget: &mut Budget) -> Result<(), Failure> {
    for item in list.iter() {
        budget.step()?;
        match item {
            Value::List(inner) if levels > 0 => flatten(&inner, levels - 1, all, budget)?,
            other => all.push(other),
        }
    }
    Ok(())
}

/// The most characters that a format can make: what its verbs print, and the digits that they ask for.
fn format_length(format: &str, items: &List<'_>) -> u64 {
    let asked = format.split('.').skip(1).map(|rest| {
        let digits = rest.find(|c: char| !c.is_ascii_digit()).unwrap_or(rest.len());
        rest[..digits].parse::<u64>().unwrap_or(if digits > 0 { u64::MAX } else { 0 })
    });
    let printed: u64 = items.iter().map(|item| item.size() * 8 + 32).sum();
    asked.fold(printed.saturating_add(format.len() as u64), u64::saturating_add)
}

fn convert<'a>(to: &str, value: &Value<'a>) -> Outcome<'a> {
    use Value::{Bool, Bytes, Double, Duration, Int, String as S, Timestamp as T, Uint};
    let range = || Failure::Error("range error".to_owned());
    let conversion = || Failure::Error("type conversion error".to_owned());
    let in_range = |number: f64, min: f64, max: f64| number.is_finite() && number > min && number < max;
    Ok(match (to, value) {
        ("bool", Bool(_))
        | ("int", Int(_))
        | ("uint", Uint(_))
        | ("double", Double(_))
        | ("string", S(_))
        | ("bytes", Bytes(_))
        | ("timestamp", T(_))
        | ("duration", Duration(_)) => value.clone(),
        ("bool", S(text)) => match &**text {
            "true" | "True" | "TRUE" | "t" | "1" => Bool(true),
            "false" | "False" | "FALSE" | "f" | "0" => Bool(false),
            _ => return Err(conversion()),
        },
        ("int", Uint(number)) => Int(i64::try_from(*number).map_err(|_| range())?),
        ("int", Double(number)) if in_range(*number, i64::MIN as f64, i64::MAX as f64) => Int(*number as i64),
        ("int" | "uint", Double(_)) => match value {
            Double(number) if to == "uint" && in_range(*number, -1.0, u64::MAX as f64) => Uint(*number as u64),
            _ => return Err(range()),
        },
        ("int", S(text)) => Int(text.parse().map_err(|_| conversion())?),
        ("int", T(time)) => Int(time.as_second()),
        ("int", Duration(span)) => Int(i64::try_from(span.as_nanos()).map_err(|_| range())?),
        ("uint", Int(number)) => Uint(u64::try_from(*number).map_err(|_| range())?),
        ("uint", S(text)) => Uint(text.parse().map_err(|_| conversion())?),
        ("double", Int(number)) => Double(*number as f64),
        ("double", Uint(number)) => Double(*number as f64),
        ("double", S(text)) => Double(text.parse().map_err(|_| conversion())?),
        ("string", Bytes(bytes)) => match std::str::from_utf8(bytes) {
            Ok(text) => Value::string(text),
            Err(_) => return fail("invalid UTF-8 in bytes, cannot convert to string"),
        },
        ("string", Bool(_) | Int(_) | Uint(_) | Double(_) | T(_) | Duration(_)) => Value::string(print(value)),
        ("bytes", S(text)) => Bytes(Arc::new(text.as_bytes().to_vec())),
        ("timestamp", S(text)) => T(timestamp(text).ok_or_else(conversion)?),
        ("timestamp", Int(seconds)) => T(Timestamp::from_second(*seconds).map_err(|_| range())?),
        ("duration", S(text)) => Duration(duration::parse(text).ok_or_else(conversion)?),
        _ => return Err(Failure::NoSuchOverload),
    })
}

fn calendar<'a>(getter: &str, time: Timestamp, zone: &[Value<'a>]) -> Outcome<'a> {
    let zone = match zone {
        [] => TimeZone::UTC,
        [Value::String(name)] => match coracle_apimachinery::timezone::load(name) {
            Ok(zone) => zone,
            Err(_) if matches!(&**name, "" | "UTC" | "Z") => TimeZone::UTC,
            Err(_) => TimeZone::fixed(offset(name)?),
        },
        _ => return Err(Failure::NoSuchOverload),
    };
    let time = time.to_zoned(zone);
    Ok(Value::Int(match getter {
        "getFullYear" => i64::from(time.year()),
        "getMonth" => i64::from(time.month()) - 1,
        "getDayOfYear" => i64::from(time.day_of_year()) - 1,
        "getDayOfMonth" => i64::from(time.day()) - 1,
        "getDate" => i64::from(time.day()),
        "getDayOfWeek" => i64::from(time.weekday().to_sunday_zero_offset()),
        "getHours" => i64::from(time.hour()),
        "getMinutes" => i64::from(time.minute()),
        "getSeconds" => i64::from(time.second()),
        "getMilliseconds" => i64::from(time.millisecond()),
        _ => return Err(Failure::NoSuchOverload),
    }))
}

/// `+05:30`, `-02:00`
fn offset(text: &str) -> Result<jiff::tz::Offset, Failure> {
    let unknown = || Failure::Error(format!("unknown time zone {text}"));
    let number = |digits: &str| digits.parse::<i16>().map(i32::from).map_err(|_| unknown());
    let (hours, minutes) = text.trim_start_matches(['+', '-']).split_once(':').ok_or_else(unknown)?;
    let (hours, minutes) = (number(hours)?, number(minutes)?);
    if !(0..60).contains(&minutes) {
        return Err(Failure::Error(format!("timezone offset minutes out of range [0, 59]: {text}")));
    }
    let seconds = hours * 3600 + minutes * 60;
    jiff::tz::Offset::from_seconds(if text.starts_with('-') { -seconds } else { seconds }).map_err(|_| unknown())
}

/// Steps of `authorizer.group('apps').resource('deployments').check('create').allowed()`: each adds to what is asked.
pub fn authorize<'a>(host: &dyn Host, name: &str, state: &Json, args: &[Value<'a>]) -> Outcome<'a> {
    let text = |key: &str| state.get(key).and_then(Json::as_str).unwrap_or_default();
    match name {
        "allowed" => return Ok(Value::Bool(state["allowed"] == true)),
        "errored" => return Ok(Value::Bool(!text("error").is_empty())),
        "reason" | "error" => return Ok(Value::string(text(name))),
        _ => {}
    }
    let args: Vec<&str> =
        args.iter().filter_map(|arg| if let Value::String(text) = arg { Some(&**text) } else { None }).collect();
    let mut next = state.clone();
    match (name, args.as_slice()) {
        ("check", [verb]) => {
            next["verb"] = json!(verb);
            return Ok(Value::Host(Arc::new(host.authorize(&next))));
        }
        ("serviceAccount", [namespace, account]) => {
            next["user"] = json!(format!("system:serviceaccount:{namespace}:{account}"));
        }
        (key, [value]) => next[key] = json!(value),
        _ => return Err(Failure::NoSuchOverload),
    }
    Ok(Value::Host(Arc::new(next)))
}
