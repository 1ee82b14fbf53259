//! Flags for soft eviction and minimum reclaim. Names and syntax are the kubelet's.

use clap::Args;
use coracle_kubelet::eviction::policy::Policy;
use coracle_kubelet::eviction::signals::{parse_amounts, parse_list};

use crate::configuration::flags::settings::Faults;

#[derive(Debug, Clone, Args)]
pub struct EvictionArgs {
    /// Thresholds that evict pods only after a grace period, such as "memory.available<500Mi"
    #[arg(long, env = "CORACLE_EVICTION_SOFT", value_name = "THRESHOLDS", help_heading = "Node")]
    eviction_soft: Option<String>,
    /// Grace period of each soft threshold, such as "memory.available=1m30s"
    #[arg(long, env = "CORACLE_EVICTION_SOFT_GRACE_PERIOD", value_name = "PERIODS", help_heading = "Node")]
    eviction_soft_grace_period: Option<String>,
    /// Most seconds that a pod gets to stop after a soft threshold; negative: its own period (default: 0)
    #[arg(
        long,
        env = "CORACLE_EVICTION_MAX_POD_GRACE_PERIOD",
        value_name = "N",
        allow_negative_numbers = true,
        help_heading = "Node"
    )]
    eviction_max_pod_grace_period: Option<i64>,
    /// Amounts that eviction frees beyond a threshold, such as "nodefs.available=500Mi"
    #[arg(long, env = "CORACLE_EVICTION_MINIMUM_RECLAIM", value_name = "AMOUNTS", help_heading = "Node")]
    eviction_minimum_reclaim: Option<String>,
}

impl EvictionArgs {
    pub(super) fn check(&self, faults: &mut Faults) -> Policy {
        let [soft, periods, reclaim] =
            [&self.eviction_soft, &self.eviction_soft_grace_period, &self.eviction_minimum_reclaim]
                .map(|text| text.as_deref().unwrap_or_default());
        let mut policy = Policy {
            soft: Vec::new(),
            minimum_reclaim: faults
                .check("eviction-minimum-reclaim", reclaim, parse_amounts(reclaim, '='))
                .unwrap_or_default(),
            max_pod_grace: self.eviction_max_pod_grace_period.unwrap_or(0),
        };
        let periods = faults.check("eviction-soft-grace-period", periods, parse_list(periods, '=')).unwrap_or_default();
        for (signal, threshold) in faults.check("eviction-soft", soft, parse_amounts(soft, '<')).unwrap_or_default() {
            let Some((_, text)) = periods.iter().find(|(known, _)| *known == signal) else {
                let example = signal.name();
                faults.0.push(format!(
                    "--eviction-soft {soft:?}: expected a period, such as eviction-soft-grace-period={example}=1m"
                ));
                continue;
            };
            let period =
                faults.check("eviction-soft-grace-period", text, coracle_auth::component_config::duration(text));
            policy.soft.extend(period.map(|period| (signal, threshold, period)));
        }
        policy
    }
}
