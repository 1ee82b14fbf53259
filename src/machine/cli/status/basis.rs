//! What a verdict without a problem rests on. Ready pods alone do not show that an application works.

use coracle_diagnosis::{Link, LinkState, Totals};

const OBJECTS: &str = "the state and the events of the objects";

/// Without `links`, the verdict is about whole namespaces.
pub fn of_objects(links: &[Link], totals: Option<Totals>) -> Vec<String> {
    let has = |kind: &str| links.iter().any(|link| link.object.kind == kind);
    if links.iter().any(|link| link.object.kind == "URL" && link.state != LinkState::Unchecked) {
        return vec![format!("Checked  {OBJECTS}, and a request from this machine")];
    }
    let mut lines = vec![format!("Checked  {OBJECTS}")];
    if links.is_empty() || has("Service") {
        lines.push(traffic(totals));
    }
    lines
}

pub fn of_cluster(totals: Option<Totals>) -> Vec<String> {
    vec![format!("Checked  the machines, their network, and {OBJECTS}"), traffic(totals)]
}

fn traffic(totals: Option<Totals>) -> String {
    format!("Traffic  {}", totals.map_or_else(|| "not checked: the cluster does not report it".to_owned(), describe))
}

fn describe(totals: Totals) -> String {
    let requests = match totals.requests {
        0 => return "no requests were seen by the ingress proxy, so no response was checked".to_owned(),
        1 => "1 request".to_owned(),
        count => format!("{count} requests"),
    };
    let success = match totals.seconds_since_success {
        None => "none has had a 2xx response".to_owned(),
        Some(seconds @ ..120) => format!("the last success was {seconds} s ago"),
        Some(seconds @ 120..7200) => format!("the last success was {} minutes ago", seconds / 60),
        Some(seconds) => format!("the last success was {} hours ago", seconds / 3600),
    };
    format!("{requests} through the ingress proxy, {} with a server error; {success}", totals.errors)
}

#[cfg(test)]
mod tests {
    use coracle_common::findings::Reference;

    use super::*;

    #[test]
    fn a_request_that_could_not_be_sent_is_not_called_checked() {
        for (state, is_named) in [(LinkState::Ok, true), (LinkState::Unchecked, false)] {
            let link =
                Link { object: Reference::new("", "URL", "", "https://shop.test/"), state, detail: String::new() };
            assert_eq!(of_objects(&[link], None)[0].contains("a request from this machine"), is_named, "{state:?}");
        }
    }

    #[test]
    fn missing_evidence_is_not_called_an_absence_of_requests() {
        assert!(traffic(None).starts_with("Traffic  not checked"));
        assert!(traffic(Some(Totals::default())).starts_with("Traffic  no requests were seen"));
        let expected = "9 requests through the ingress proxy, 3 with a server error; the last success was 4 s ago";
        assert_eq!(describe(Totals { requests: 9, errors: 3, seconds_since_success: Some(4) }), expected);
    }
}
