//! The durations that commands such as `token create` take. Unlike those of a server, they have days and may lack a unit.

use std::time::Duration;

use clap::ArgMatches;

/// A number with a unit, as k3s takes it; without one, seconds.
pub fn parse(text: &str) -> Result<Duration, String> {
    let form = || "expected a duration such as 30m, 1h, 7d or 1h30m".to_owned();
    let (mut seconds, mut number) = (0u64, String::new());
    for c in text.chars() {
        if c.is_ascii_digit() {
            number.push(c);
            continue;
        }
        let unit = match c {
            's' => 1,
            'm' => 60,
            'h' => 3600,
            'd' => 86_400,
            _ => return Err(form()),
        };
        let value: u64 = std::mem::take(&mut number).parse().map_err(|_| form())?;
        seconds = value.checked_mul(unit).and_then(|more| seconds.checked_add(more)).ok_or_else(form)?;
    }
    if !number.is_empty() {
        seconds = number.parse::<u64>().ok().and_then(|more| seconds.checked_add(more)).ok_or_else(form)?;
    }
    if text.is_empty() { Err(form()) } else { Ok(Duration::from_secs(seconds)) }
}

/// A warning for each duration of a command that ends in a number without a unit.
pub fn warnings(command: &clap::Command, matches: &ArgMatches) -> Vec<String> {
    let of_flag = |flag: &clap::Arg| {
        let id = flag.get_id().as_str();
        matches.try_get_one::<Duration>(id).ok().flatten()?;
        warning(flag.get_long()?, matches.get_raw(id)?.next_back()?.to_str()?)
    };
    command.get_arguments().filter_map(of_flag).collect()
}

fn warning(flag: &str, text: &str) -> Option<String> {
    let with_units = text.trim_end_matches(|character: char| character.is_ascii_digit());
    let number = text[with_units.len()..].parse::<u64>().ok().filter(|number| *number > 0)?;
    let (unit, letter) = match with_units.chars().next_back() {
        None | Some('d') => ("hours", 'h'),
        Some('h') => ("minutes", 'm'),
        // Only seconds follow minutes.
        Some(_) => return None,
    };
    Some(format!(
        "--{flag} {text}: {number} has no unit and is taken as seconds; for {unit}, write --{flag} {text}{letter}"
    ))
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;
    use crate::cli::args::Cli;

    #[test]
    fn times_have_units() {
        let seconds = |text: &str| parse(text).map(|d| d.as_secs());
        assert_eq!(
            [seconds("90"), seconds("1h30m"), seconds("7d"), seconds("0")],
            [Ok(90), Ok(5400), Ok(604_800), Ok(0)]
        );
        for bad in ["", "h", "1w", "-1h", "99999999999999999999d"] {
            assert!(parse(bad).is_err(), "{bad}");
        }
    }

    fn warnings_of(line: &str) -> Vec<String> {
        let cli = Cli::command();
        let matches = cli.clone().try_get_matches_from(["coracle"].into_iter().chain(line.split(' '))).unwrap();
        let (mut command, mut matches) = (&cli, &matches);
        while let Some((name, inner)) = matches.subcommand() {
            (command, matches) = (command.find_subcommand(name).unwrap(), inner);
        }
        warnings(command, matches)
    }

    #[test]
    fn a_number_without_a_unit_is_explained() {
        let expected = "--ttl 24: 24 has no unit and is taken as seconds; for hours, write --ttl 24h";
        assert_eq!(warnings_of("token create --ttl 24"), [expected]);
        assert!(warnings_of("kubeconfig --ttl 1h30")[0].ends_with("for minutes, write --ttl 1h30m"));
        assert_eq!(warnings_of("upgrade 0.2.0 --timeout 5 --rollback-window 48").len(), 2);
        assert_eq!(warnings_of("certificate rotate-ca --trust-old-for 7").len(), 1);
        for flags in ["", " --ttl 0", " --ttl 24s", " --ttl 1m30", " --description 24"] {
            assert_eq!(warnings_of(&format!("token create{flags}")), [""; 0], "{flags}");
        }
    }
}
