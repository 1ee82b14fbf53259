//! Carries out outages. Where they overlap, what they took returns with the end of the last one.

use std::time::{Duration, Instant};

use super::plan::{self, Loss, Outage};
use crate::cluster::accidents::plan::Machine;
use crate::cluster::accidents::site::Site;
use crate::cluster::accidents::traits::{set_carrier, set_lease};
use crate::cluster::switch::Weather;

/// The delay between two machines with the trait `long-link`, which would cost two processes for each.
const DELAY: Duration = Duration::from_millis(40);

/// Makes the switch drop the frames from and to the silent machines, and delay all others.
pub fn set_weather(site: &Site, silent: &[Machine]) {
    for from in 0..=site.spare {
        for to in 0..=site.spare {
            let cut = silent.contains(&from) || silent.contains(&to);
            site.cluster.weather(from, to, Weather { cut, delay: DELAY, ..Weather::default() });
        }
    }
}

/// Returns when the last outage has ended.
pub fn suffer(site: &mut Site, outages: &[Outage]) {
    let lacks = |machine: Machine, losses: &[Loss], second: u64| {
        outages.iter().any(|outage| losses.contains(&outage.loss) && outage.hits(machine, second))
    };
    let begin = Instant::now();
    for second in 0..=plan::end(outages) {
        site.pause(Duration::from_secs(second).saturating_sub(begin.elapsed()));
        let silent: Vec<_> = site.machines.clone().filter(|machine| lacks(*machine, &[Loss::Frames], second)).collect();
        set_weather(site, &silent);
        for machine in site.machines.clone() {
            let change = |loss: Loss| {
                let has = |second: u64| !lacks(machine, &[loss, Loss::CarrierAndLease], second);
                let had = second == 0 || has(second - 1);
                (has(second) != had).then_some(!had)
            };
            if let Some(has_carrier) = change(Loss::Carrier) {
                set_carrier(&site.cluster.hosts[machine], has_carrier);
            }
            if let Some(has_lease) = change(Loss::Lease) {
                set_lease(&site.cluster.hosts[machine], has_lease);
            }
        }
    }
}
