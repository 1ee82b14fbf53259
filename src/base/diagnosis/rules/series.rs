//! Requests that keep failing beside successes, or with other statuses than server errors.
//!
//! Any client can cause these errors, so they are only advice. They still keep an application from being called healthy.

use coracle_common::evidence::responses::{Responses, Series};
use coracle_common::findings::Code;

use super::pods::Subject;
use super::responses::quote_logs;
use super::{OVERDUE, duration};
use crate::cluster::Cluster;
use crate::faults::{Fault, Faults};
use crate::kind::Kind;
use crate::model::network::Service;

/// Seconds for which a series is shown after its last error, and for which server errors are if a success has followed.
const SHOWN: u32 = 300;
const SHOWN_BESIDE_SUCCESSES: u32 = 60;
const ERRORS_MIN: u64 = 3;
/// Server errors matter from this number on, if one of so many requests has got one.
const SERVER_ERRORS_MIN: u64 = 8;
const REQUESTS_PER_ERROR_MAX: u64 = 5;
/// Uploads are a small part of any site's requests.
const REQUESTS_PER_LARGE_BODY_MAX: u64 = 50;

/// The responses of a Service, and a pod that has served it for a while.
struct Backend<'c, 'a> {
    entry: &'a Responses,
    service: &'a Service,
    subject: Subject<'c, 'a>,
}

pub(super) fn apply<'a>(cluster: &Cluster<'a>, faults: &mut Faults<'a>) {
    for entry in cluster.all_evidence().flat_map(|evidence| &evidence.responses) {
        if [entry.server_errors, entry.front_page_errors, entry.large_bodies]
            .into_iter()
            .all(|it| lasting(it).is_none())
        {
            continue;
        }
        let id = Kind::Service.named(&entry.namespace, &entry.service);
        let Some(&service) = cluster.services.get(&id).filter(|_| faults.of_backend(id).is_none()) else { continue };
        let pods = cluster.select(service).unwrap_or_default().pods;
        let settled = pods.iter().find(|pod| pod.ready_since().is_some_and(|time| cluster.since(time) >= OVERDUE));
        let Some(&pod) = settled.filter(|pod| faults.of(pod.id()).is_none()) else { continue };
        let backend = Backend { entry, service, subject: Subject { cluster, pod, owner: cluster.owner(pod) } };
        let found = backend.server_errors().or_else(|| backend.front_page()).or_else(|| backend.large_bodies());
        if let Some(fault) = found {
            let fault = faults.add(fault.advice());
            faults.affect(fault, id);
        }
    }
}

fn lasting(series: Option<Series>) -> Option<Series> {
    series.filter(|it| it.errors >= ERRORS_MIN && it.last <= SHOWN && lasted(*it) >= OVERDUE)
}

fn lasted(series: Series) -> i64 {
    i64::from(series.first.saturating_sub(series.last))
}

impl<'a> Backend<'_, 'a> {
    /// A new pod or process is not blamed for the errors of the one that it replaces.
    fn own(&self, series: Option<Series>) -> Option<Series> {
        let Subject { cluster, pod, .. } = self.subject;
        lasting(series).filter(|it| !pod.last_start.is_set() || cluster.since(pod.last_start) > i64::from(it.last))
    }

    fn server_errors(&self) -> Option<Fault<'a>> {
        let series = self.own(self.entry.server_errors)?;
        let Series { errors, requests, status, .. } = series;
        let has_ended =
            series.last > SHOWN_BESIDE_SUCCESSES && self.entry.last_success.is_some_and(|age| age < series.last);
        if has_ended || errors < SERVER_ERRORS_MIN || errors.saturating_mul(REQUESTS_PER_ERROR_MAX) < requests {
            return None;
        }
        let what = format!(
            "has failed a part of its requests for {}: {errors} of the last {requests} have got a server error, lately {status}",
            duration(lasted(series))
        );
        let fault = self.fault(what, "if users need those pages, correct the error in the log");
        Some(quote_logs(fault, self.subject, self.service).0)
    }

    /// A site that demands a login, and an API without a front page, refuse that page too, but they log no error.
    fn front_page(&self) -> Option<Fault<'a>> {
        let series = self.own(self.entry.front_page_errors)?;
        if self.entry.last_success.is_some_and(|age| age <= series.first) {
            return None;
        }
        let (response, remedy) = match series.status {
            ..400 => (
                "a redirect to itself".to_owned(),
                "have the application trust X-Forwarded-Proto, or stop its own redirect to HTTPS",
            ),
            400 => (
                "400".to_owned(),
                "if the program speaks HTTPS on that port, set the route's backend protocol to HTTPS; \
                 otherwise have it accept the route's host name",
            ),
            status => (
                status.to_string(),
                "correct the error in its log, and check that the site's files are in that container and that no volume covers them",
            ),
        };
        let what = format!(
            "has had no successful request for {}, and its front page gives {response}",
            duration(lasted(series))
        );
        let (fault, has_error) = quote_logs(self.fault(what, remedy), self.subject, self.service);
        (series.status <= 400 || has_error).then_some(fault)
    }

    fn large_bodies(&self) -> Option<Fault<'a>> {
        let series = self.own(self.entry.large_bodies)?;
        if series.errors.saturating_mul(REQUESTS_PER_LARGE_BODY_MAX) < series.requests {
            return None;
        }
        let what =
            format!("has lately had {} requests refused with 413, because their bodies are too large", series.errors);
        let remedy = "if users need such uploads, raise the route's limit, such as the annotation \
                      nginx.ingress.kubernetes.io/proxy-body-size, or the program's own";
        Some(self.fault(what, remedy))
    }

    fn fault(&self, what: String, remedy: &str) -> Fault<'a> {
        self.subject.fault(Code::RequestsFailing, what, remedy)
    }
}
