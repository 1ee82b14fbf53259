//! What an autoscaler remembers: recent recommendations and changes of size, and the limits that follow from them
//! (`spec.behavior`, the stabilization windows).

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::autoscaling::v2::{HPAScalingRules, HorizontalPodAutoscalerBehavior};

/// The longest stabilization window and policy period that the API accepts are an hour and half an hour.
const REMEMBERED: SignedDuration = SignedDuration::from_hours(1);
/// How long a higher recommendation holds the size up when the autoscaler says nothing about it.
const DOWNSCALE_STABILIZATION: i32 = 300;
/// Without `behavior` a workload grows at most to this multiple of its size, or to this size.
const SCALE_UP_LIMIT: (i32, i32) = (2, 4);

/// Sizes between which an autoscaler may choose.
#[derive(Clone, Copy, Debug)]
pub struct Bounds {
    /// `spec.minReplicas`
    pub min: i32,
    /// `spec.maxReplicas`
    pub max: i32,
}

/// Reason and message of a condition.
pub type Why = (&'static str, &'static str);

/// A size within all limits, and what to say about it.
#[derive(Debug, PartialEq, Eq)]
pub struct Settled {
    /// The size.
    pub replicas: i32,
    /// For the condition `AbleToScale`, which is true.
    pub able: Why,
    /// For the condition `ScalingLimited`: whether a limit changed the size.
    pub limited: (bool, Why),
}

/// Recommendations and changes of one autoscaler, the newest last.
#[derive(Debug, Default)]
pub struct History {
    recommendations: Vec<(Timestamp, i32)>,
    grown: Vec<(Timestamp, i32)>,
    shrunk: Vec<(Timestamp, i32)>,
}

impl History {
    /// A workload that is seen for the first time keeps its size for a while.
    pub fn begin(&mut self, current: i32, now: Timestamp) {
        if self.recommendations.is_empty() {
            self.recommendations.push((now, current));
        }
    }

    /// Remembers that the size was changed.
    pub fn changed(&mut self, from: i32, to: i32, now: Timestamp) {
        let changes = if to > from { &mut self.grown } else { &mut self.shrunk };
        changes.retain(|(at, _)| now.duration_since(*at) < REMEMBERED);
        changes.push((now, (to - from).abs()));
    }

    /// Brings a recommendation within all limits, and remembers it.
    pub fn settle(
        &mut self,
        behavior: Option<&HorizontalPodAutoscalerBehavior>,
        bounds: Bounds,
        current: i32,
        wanted: i32,
        now: Timestamp,
    ) -> Settled {
        // After the clock was set back, these would stay in every window.
        for entries in [&mut self.recommendations, &mut self.grown, &mut self.shrunk] {
            entries.iter_mut().for_each(|(at, _)| *at = now.min(*at));
        }
        self.recommendations.retain(|(at, _)| now.duration_since(*at) < REMEMBERED);
        let rules = |pick: fn(&HorizontalPodAutoscalerBehavior) -> &Option<HPAScalingRules>| {
            behavior.and_then(|behavior| pick(behavior).clone()).unwrap_or_default()
        };
        let (up, down) = (rules(|behavior| &behavior.scale_up), rules(|behavior| &behavior.scale_down));
        let stable = self.stabilize(&up, &down, current, wanted, now, behavior.is_some());
        self.recommendations.push((now, wanted));
        let able = if stable == wanted {
            ("ReadyForNewScale", "recommended size matches current size")
        } else if behavior.is_some() && wanted >= current {
            (
                "ScaleUpStabilized",
                "recent recommendations were lower than current one, applying the lowest recent recommendation",
            )
        } else {
            (
                "ScaleDownStabilized",
                "recent recommendations were higher than current one, applying the highest recent recommendation",
            )
        };
        let (replicas, why) = match behavior {
            Some(_) => self.limit(&up, &down, bounds, current, stable, now),
            None => limit_without_behavior(bounds, current, stable),
        };
        Settled { replicas, able, limited: (replicas != stable, why) }
    }

    /// The highest or lowest recommendation of the stabilization windows.
    fn stabilize(
        &self,
        up: &HPAScalingRules,
        down: &HPAScalingRules,
        current: i32,
        wanted: i32,
        now: Timestamp,
        both: bool,
    ) -> i32 {
        let within = |seconds: i32| {
            let recent = move |at: &Timestamp| now.duration_since(*at) < SignedDuration::from_secs(seconds.into());
            self.recommendations.iter().filter(move |(at, _)| recent(at)).map(|(_, size)| *size)
        };
        let highest =
            within(down.stabilization_window_seconds.unwrap_or(DOWNSCALE_STABILIZATION)).fold(wanted, i32::max);
        if !both {
            return highest;
        }
        let lowest = within(up.stabilization_window_seconds.unwrap_or(0)).fold(wanted, i32::min);
        current.max(lowest).min(highest)
    }

    /// Applies the policies of `spec.behavior`.
    fn limit(
        &self,
        up: &HPAScalingRules,
        down: &HPAScalingRules,
        bounds: Bounds,
        current: i32,
        wanted: i32,
        now: Timestamp,
    ) -> (i32, Why) {
        if wanted > current {
            let limit = self.allowed(up, current, now, 1).max(current);
            let (max, why) = match limit < bounds.max {
                true => (limit, GROWS_TOO_FAST),
                false => (bounds.max, TOO_MANY),
            };
            if wanted > max {
                return (max, why);
            }
        } else if wanted < current {
            let limit = self.allowed(down, current, now, -1).min(current);
            let (min, why) = match limit > bounds.min {
                true => (limit, SHRINKS_TOO_FAST),
                false => (bounds.min, TOO_FEW),
            };
            if wanted < min {
                return (min, why);
            }
        }
        (wanted, WITHIN_RANGE)
    }

    /// The size that the policies of one direction (1 up, -1 down) allow now.
    fn allowed(&self, rules: &HPAScalingRules, current: i32, now: Timestamp, direction: i32) -> i32 {
        let select = rules.select_policy.as_deref().unwrap_or("Max");
        if select == "Disabled" {
            return current;
        }
        let sizes = rules.policies.iter().flatten().map(|policy| {
            let period = SignedDuration::from_secs(policy.period_seconds.into());
            let recent = |changes: &[(Timestamp, i32)]| -> i32 {
                changes.iter().filter(|(at, _)| now.duration_since(*at) < period).map(|(_, change)| change).sum()
            };
            // What the workload had when the period began.
            let begin = current - recent(&self.grown) + recent(&self.shrunk);
            if policy.type_ == "Pods" {
                return begin.saturating_add(direction.saturating_mul(policy.value));
            }
            let scaled = f64::from(begin) * (1.0 + f64::from(direction) * f64::from(policy.value) / 100.0);
            // Rounded up when growing: else a small workload never grows.
            to_replicas(if direction > 0 { scaled.ceil() } else { scaled.trunc() })
        });
        // `Max` is the policy that allows the largest change, `Min` the smallest.
        let largest = (select != "Min") == (direction > 0);
        if largest { sizes.max() } else { sizes.min() }.unwrap_or(current)
    }
}

const WITHIN_RANGE: Why = ("DesiredWithinRange", "the desired count is within the acceptable range");
const TOO_MANY: Why = ("TooManyReplicas", "the desired replica count is more than the maximum replica count");
const TOO_FEW: Why = ("TooFewReplicas", "the desired replica count is less than the minimum replica count");
const GROWS_TOO_FAST: Why =
    ("ScaleUpLimit", "the desired replica count is increasing faster than the maximum scale rate");
const SHRINKS_TOO_FAST: Why =
    ("ScaleDownLimit", "the desired replica count is decreasing faster than the maximum scale rate");

fn limit_without_behavior(bounds: Bounds, current: i32, wanted: i32) -> (i32, Why) {
    let limit = current.saturating_mul(SCALE_UP_LIMIT.0).max(SCALE_UP_LIMIT.1);
    let (max, why) = if bounds.max > limit { (limit, GROWS_TOO_FAST) } else { (bounds.max, TOO_MANY) };
    match wanted {
        wanted if wanted < bounds.min => (bounds.min, TOO_FEW),
        wanted if wanted > max => (max, why),
        wanted => (wanted, WITHIN_RANGE),
    }
}

/// A number of replicas, within what the API can say.
#[allow(clippy::cast_possible_truncation, reason = "a cast of a float saturates")]
pub fn to_replicas(number: f64) -> i32 {
    number as i32
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    const BOUNDS: Bounds = Bounds { min: 1, max: 100 };

    fn at(seconds: i64) -> Timestamp {
        Timestamp::from_second(1_000_000 + seconds).unwrap()
    }

    fn behavior(value: Value) -> HorizontalPodAutoscalerBehavior {
        serde_json::from_value(value).unwrap()
    }

    #[test]
    fn a_workload_shrinks_only_when_nothing_higher_was_recommended_for_five_minutes() {
        let mut history = History::default();
        history.begin(10, at(0));
        let settled = history.settle(None, BOUNDS, 10, 4, at(15));
        assert_eq!((settled.replicas, settled.able.0), (10, "ScaleDownStabilized"));
        let settled = history.settle(None, BOUNDS, 10, 4, at(301));
        assert_eq!((settled.replicas, settled.able.0), (4, "ReadyForNewScale"));
    }

    #[test]
    fn without_behavior_it_at_most_doubles_or_reaches_four() {
        for (current, wanted, expected) in [(1, 50, 4), (5, 50, 10), (5, 7, 7), (60, 500, 100)] {
            let settled = History::default().settle(None, BOUNDS, current, wanted, at(0));
            assert_eq!(settled.replicas, expected);
            assert_eq!(settled.limited.0, expected != wanted);
        }
    }

    #[test]
    fn policies_count_what_their_period_has_seen() {
        let behavior = behavior(json!({
            "scaleUp": {"stabilizationWindowSeconds": 0, "policies": [
                {"type": "Pods", "value": 4, "periodSeconds": 60}, {"type": "Percent", "value": 10, "periodSeconds": 60}]},
            "scaleDown": {"stabilizationWindowSeconds": 0, "selectPolicy": "Min", "policies": [
                {"type": "Pods", "value": 3, "periodSeconds": 60}, {"type": "Percent", "value": 10, "periodSeconds": 60}]},
        }));
        let mut history = History::default();
        let settle = |history: &mut History, current, wanted, now| {
            let settled = history.settle(Some(&behavior), BOUNDS, current, wanted, at(now));
            history.changed(current, settled.replicas, at(now));
            (settled.replicas, settled.limited.1.0)
        };
        assert_eq!(settle(&mut history, 10, 50, 0), (14, "ScaleUpLimit"));
        assert_eq!(settle(&mut history, 14, 50, 30), (14, "ScaleUpLimit"));
        assert_eq!(settle(&mut history, 14, 50, 61), (18, "ScaleUpLimit"));
        let mut history = History::default();
        assert_eq!(settle(&mut history, 20, 1, 200), (18, "ScaleDownLimit"));
    }

    #[test]
    fn a_disabled_direction_keeps_the_size() {
        let behavior = behavior(
            json!({"scaleUp": {}, "scaleDown": {"selectPolicy": "Disabled", "stabilizationWindowSeconds": 0}}),
        );
        let settled = History::default().settle(Some(&behavior), BOUNDS, 10, 2, at(0));
        assert_eq!((settled.replicas, settled.limited), (10, (true, SHRINKS_TOO_FAST)));
    }
}
