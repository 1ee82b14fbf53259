//! A day of figures about this node and its workloads, Services and claims, in a file of a fixed size.
//!
//! Only the period in progress is in memory. It is written when it ends and when the agent stops.
//!
//! # Layout
//! | module | what it holds |
//! | --- | --- |
//! | `sampler` | the task that turns each reading of the node into a sample |
//! | `namespaces` | the UIDs under which samples are recorded |
//! | `frame` | the figures of one period |
//! | `ring` | the file |
//! | `timeline` | the age of frames, across reboots and wrong clocks |

mod frame;
mod namespaces;
mod ring;
mod sampler;
#[cfg(test)]
mod tests;
mod timeline;

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use coracle_common::history::{History, PERIODS};
use coracle_common::query::Query;
use coracle_volumes::Usage;
use k8s_openapi::api::core::v1::Pod;
use parking_lot::Mutex;

use self::frame::{Frame, Rows};
use self::ring::Ring;
pub use self::sampler::run;
use self::sampler::{Observation, fill};
use self::timeline::{Moment, Timeline};

/// A period is reported only once it can have a sample, or the sum of several nodes would dip at its start.
const FIRST_SAMPLE_DELAY: Duration = Duration::from_secs(30);
const CLAIM: &str = "PersistentVolumeClaim";

/// The records of this node.
pub struct Recorder {
    ring: Ring,
    /// The period in progress.
    current: Mutex<Option<Frame>>,
    /// The fill levels since the last sample, by the namespace and the name of the claim.
    claims: Mutex<BTreeMap<(String, String), Observation>>,
    /// Requests take turns, which bounds their memory and CPU time.
    reading: Arc<tokio::sync::Mutex<()>>,
}

/// What a server requests.
#[derive(Debug, Default)]
struct Selection {
    /// The key of one namespace, which is empty for the node itself.
    namespace: Option<String>,
    /// `KIND/NAME` or `KIND`. An empty list selects all.
    objects: Vec<String>,
    periods: u16,
}

impl Selection {
    fn includes(&self, namespace: &str, object: &str) -> bool {
        let kind = object.split('/').next().unwrap_or_default();
        // Kinds are written in lower case for kubectl.
        let is_meant = |one: &String| one.eq_ignore_ascii_case(object) || one.eq_ignore_ascii_case(kind);
        let is_listed = self.objects.is_empty() || self.objects.iter().any(is_meant);
        is_listed && self.namespace.as_ref().is_none_or(|wanted| wanted == namespace)
    }
}

impl Recorder {
    #[must_use]
    pub fn new(agent_dir: &Path) -> Arc<Self> {
        let ring = Ring(agent_dir.join("history"));
        Arc::new(Self { ring, current: Mutex::default(), claims: Mutex::default(), reading: Arc::default() })
    }

    /// Includes the fill level of the file system of a pod's claim in the next sample.
    pub fn note_claim(&self, pod: &Pod, claim: &str, usage: &Usage) {
        let observation = Observation::of_pod(pod, CLAIM, claim, fill(usage));
        self.claims.lock().insert((observation.namespace.clone(), claim.to_owned()), observation);
    }

    /// The response to a server, in JSON. It is empty if the work has panicked.
    pub(crate) async fn respond(self: Arc<Self>, query: &Query) -> Vec<u8> {
        let selection = Selection {
            namespace: query.get("namespace").map(str::to_owned),
            objects: query.all("object").map(str::to_owned).collect(),
            periods: query.get("periods").and_then(|periods| periods.parse().ok()).unwrap_or(PERIODS),
        };
        let turn = self.reading.clone().lock_owned().await;
        let work = coracle_tasks::spawn_blocking(move || {
            // The work continues when the server disconnects.
            let _turn = turn;
            serde_json::to_vec(&self.read(&selection, Moment::before(FIRST_SAMPLE_DELAY))).unwrap_or_default()
        });
        work.await.unwrap_or_default()
    }

    fn read(&self, selection: &Selection, mut now: Moment) -> History {
        let mut history = History::default();
        let current = self.current.lock().clone();
        let Some(newest) = current.or_else(|| self.ring.newest()) else { return history };
        if newest.moment.boot == now.boot {
            now.period = now.period.max(newest.moment.period);
        }
        let mut timeline = Timeline::ending_at(now);
        let earlier = self.ring.before(newest.sequence);
        for frame in std::iter::once(newest).chain(earlier) {
            let age = u16::try_from(timeline.age(&frame.moment)).unwrap_or(u16::MAX);
            if age >= selection.periods.min(PERIODS) {
                break;
            }
            for (namespace, objects) in &frame.rows {
                for (object, figures) in objects.iter().filter(|(object, _)| selection.includes(namespace, object)) {
                    history.add(namespace, object, age, figures);
                }
            }
        }
        history
    }

    /// Includes a sample. A period that cannot be written is lost, and recording continues.
    fn record(&self, moment: Moment, sample: Rows, elapsed: Duration) -> io::Result<()> {
        let mut outcome = Ok(());
        // Readers get the frame from memory until its successor has replaced it.
        let current = self.current.lock().clone();
        let last = match current {
            Some(frame) if !frame.moment.is_same_period(&moment) => {
                outcome = self.save();
                Some(frame)
            }
            Some(frame) => Some(frame),
            None => {
                outcome = self.ring.allocate().map(drop);
                self.ring.newest()
            }
        };
        let mut frame = match last {
            Some(frame) if frame.moment.is_same_period(&moment) => frame,
            Some(frame) => Frame { sequence: frame.sequence + 1, ..Frame::default() },
            None => Frame::default(),
        };
        frame.moment = moment;
        frame.absorb(sample, elapsed);
        *self.current.lock() = Some(frame);
        outcome
    }

    /// Writes the period in progress.
    fn save(&self) -> io::Result<()> {
        let current = self.current.lock().clone();
        current.map_or(Ok(()), |frame| self.ring.write(frame))
    }
}
