//! The part of `coracle status` about HelmCharts and HelmChartConfigs.

use coracle_apimachinery::client::resource::CUSTOM_RESOURCE_DEFINITIONS as DEFINITIONS;
use coracle_apimachinery::helm::{CHARTS, CONFIGS};
use coracle_apimachinery::reading::Gaps;
use coracle_diagnosis::Report;
use coracle_storage::objects::{ObjectError, Objects};
use serde_json::Value;

/// # Errors
/// The store cannot be read.
pub fn problems(objects: &Objects, now: i64, is_enabled: bool) -> Result<Report, ObjectError> {
    let has_definition = objects.row(&DEFINITIONS.group, &DEFINITIONS.plural, "", &CHARTS.to_string())?.is_some();
    let objects = objects.pinned()?;
    let mut problems = coracle_helm::Problems::new(has_definition, is_enabled, now);
    let mut gaps = Gaps::default();
    objects.scan_of(&CHARTS, "").each(|chart: Value| problems.add_chart(chart))?.noting(&mut gaps);
    let configs = objects.scan_of(&CONFIGS, "").raw(|item| {
        // Its chart may be the one that cannot be read.
        if !gaps.affects(item.namespace) {
            problems.add_config(&item.decode::<Value>()?);
        }
        Ok(())
    });
    configs?.noting(&mut gaps);
    let unchecked = Vec::from_iter(crate::objects::unchecked("helmcharts", &gaps));
    Ok(Report { findings: problems.finish(), unchecked, ..Report::default() })
}
