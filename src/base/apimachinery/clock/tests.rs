use super::*;

const START: Timestamp = Timestamp::constant(1_900_000_000, 0);
const MINUTE: SignedDuration = SignedDuration::from_mins(1);
const DAY: SignedDuration = SignedDuration::from_hours(24);

fn run(floor: &mut Floor, minutes: u32) -> Trust {
    for _ in 0..minutes {
        floor.advance(floor.reading().system + MINUTE, MINUTE);
    }
    floor.reading().trust
}

fn step(floor: &mut Floor, by: SignedDuration) -> Trust {
    floor.advance(floor.reading().system + by, SignedDuration::ZERO);
    floor.reading().trust
}

fn reboot(floor: &mut Floor, system: Timestamp) -> Trust {
    *floor = serde_json::from_str(&serde_json::to_string(floor).unwrap()).unwrap();
    floor.resume(system);
    floor.reading().trust
}

#[test]
fn credentials_keep_expiring_across_boots_in_1970() {
    let mut floor = Floor::new(START);
    for days in 1..=2 {
        assert_eq!(reboot(&mut floor, Timestamp::UNIX_EPOCH), Trust::Behind);
        floor.confirm();
        assert_eq!(run(&mut floor, 24 * 60), Trust::Behind);
        assert_eq!(floor.reading().now, START + DAY * days);
    }
    assert_eq!(Floor::new(Timestamp::UNIX_EPOCH).reading().now, EARLIEST);
}

#[test]
fn a_brief_jump_forward_leaves_no_trace() {
    let mut floor = Floor::accepted(START);
    assert_eq!(step(&mut floor, DAY * 400), Trust::Unconfirmed);
    assert_eq!(run(&mut floor, 59), Trust::Unconfirmed);
    assert_eq!(step(&mut floor, DAY * -400), Trust::Trusted);
    assert_eq!(floor.reading().now, START + MINUTE * 59);
}

#[test]
fn time_alone_never_confirms_a_jump_of_decades() {
    let mut floor = Floor::accepted(START);
    step(&mut floor, DAY * 7000);
    assert_eq!(run(&mut floor, 600), Trust::Ahead);
    assert_eq!(step(&mut floor, DAY * -7000), Trust::Trusted);
}

#[test]
fn a_time_server_corrects_its_own_error() {
    let mut floor = Floor::accepted(START);
    step(&mut floor, DAY * 400);
    floor.confirm();
    assert_eq!(run(&mut floor, 1), Trust::Unconfirmed);
    assert_eq!(step(&mut floor, DAY * -400), Trust::Behind);
    floor.confirm();
    assert_eq!(floor.reading().now, START + MINUTE);
    assert_eq!(run(&mut floor, 60), Trust::Trusted);
}

#[test]
fn a_good_rtc_is_trusted_without_ntp_even_if_the_machine_runs_only_briefly() {
    let mut floor = Floor::new(START);
    assert_eq!(floor.reading().trust, Trust::Trusted);
    for (day, expected) in [(1, Trust::Unconfirmed), (2, Trust::Unconfirmed), (3, Trust::Trusted)] {
        reboot(&mut floor, START + DAY * day);
        assert_eq!(run(&mut floor, 25), expected);
    }
    assert_eq!(floor.reading().floor, START + DAY * 3 + MINUTE * 25);
}

#[test]
fn a_clock_that_lost_an_hour_catches_up_and_the_time_never_goes_back() {
    let mut floor = Floor::accepted(START);
    assert_eq!(reboot(&mut floor, START - MINUTE * 60), Trust::Behind);
    for _ in 0..600 {
        let before = floor.reading().now;
        run(&mut floor, 1);
        assert!(floor.reading().now > before);
    }
    assert_eq!((floor.reading().trust, floor.reading().now), (Trust::Trusted, floor.reading().system));
}

#[test]
fn only_an_unconfirmed_floor_yields_to_an_unsynchronized_clock() {
    for (minutes, days, at_once, later) in [
        (10, 30, Trust::Behind, Trust::Trusted),
        (10, 400, Trust::Trusted, Trust::Trusted),
        (60, 400, Trust::Behind, Trust::Behind),
    ] {
        let mut floor = Floor::new(START + DAY * days);
        run(&mut floor, minutes);
        assert_eq!((reboot(&mut floor, START), run(&mut floor, 60)), (at_once, later), "{minutes} {days}");
    }
}

#[test]
fn the_time_of_other_servers_can_be_withdrawn() {
    let mut floor = Floor::accepted(START);
    floor.follow(Some(START + DAY));
    assert_eq!(run(&mut floor, 120), Trust::Behind);
    assert_eq!(floor.reading().now, START + DAY + MINUTE * 120);
    floor.follow(None);
    assert_eq!(floor.reading().trust, Trust::Trusted);
}
