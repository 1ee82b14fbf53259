//! One GET request for a URL from this machine: the link of a chain that no object shows.

use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use coracle_apimachinery::body::Body;
use coracle_apimachinery::error_chain::explain;
use coracle_common::dns::resolve::{ResolveError, Resolver};
use coracle_common::findings::{Code, Finding, Reference, Severity};
use coracle_diagnosis::{Link, LinkState, Trace, Unchecked};
use coracle_http::Io;
use coracle_http::client::{Http1Options, http1_once};
use coracle_http::tls::{self, HandshakeError, Trust};
use http::{Request, StatusCode, header};
use rustls_pki_types::ServerName;
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::subject::Url;

/// For name resolution, and for the connection to one address.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// For the TLS handshake and the head of the response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(15);
const ADDRESSES_MAX: usize = 4;

#[derive(Debug)]
pub struct Response {
    from: SocketAddr,
    status: StatusCode,
    location: Option<String>,
    /// Whether it redirects to its own URL and sets no cookie, so that a browser would go round.
    is_loop: bool,
}

/// Why there is no response.
#[derive(Debug, thiserror::Error)]
pub enum Failure {
    #[error("the name does not resolve on this machine")]
    NoAddress,
    /// The name may exist.
    #[error("{0}")]
    Resolver(String),
    #[error("{0} refuses the connection")]
    Refused(SocketAddr),
    #[error("the connection to {0} fails: {1}")]
    Unreachable(SocketAddr, ErrorKind),
    /// The front page of such a server is also requested without verification.
    #[error("the certificate of {0} is not trusted on this machine: {1}")]
    Certificate(SocketAddr, String, Option<Box<Response>>),
    #[error("the request to {0} fails: {1}")]
    Exchange(SocketAddr, String),
}

/// Sends the request, without a cookie, a password or a client certificate. It follows no redirect, since nobody has asked for
/// that URL. `address` replaces name resolution.
///
/// An untrusted certificate ends the handshake before the request. The failure then includes the response of a front page
/// without verification.
pub async fn visit(url: &Url, address: Option<IpAddr>) -> Result<Response, Failure> {
    // Any other path or query may be a secret, which only a verified server may receive.
    let is_public = url.path == "/" && url.query.is_none();
    match send_once(url, address, &Trust::SystemAnd(Vec::new())).await {
        Err(Failure::Certificate(from, why, _)) if is_public => {
            let unverified = send_once(url, Some(from.ip()), &Trust::Anybody).await;
            Err(Failure::Certificate(from, why, unverified.ok().map(Box::new)))
        }
        result => result,
    }
}

/// Uses no proxy and reads no body.
async fn send_once(url: &Url, address: Option<IpAddr>, trust: &Trust) -> Result<Response, Failure> {
    let addresses = match address {
        Some(address) => vec![address],
        None => resolve(&url.host).await?,
    };
    let mut failure = None;
    for address in addresses.into_iter().take(ADDRESSES_MAX).map(|ip| SocketAddr::new(ip, url.port)) {
        let connected = timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await.map_err(io::Error::from);
        let failed = match connected.and_then(|stream| stream).map_err(|error| error.kind()) {
            Ok(stream) => {
                let late = || Failure::Exchange(address, format!("no response in {} s", RESPONSE_TIMEOUT.as_secs()));
                return timeout(RESPONSE_TIMEOUT, exchange(url, address, Box::new(stream), trust))
                    .await
                    .map_err(|_| late())?;
            }
            Err(ErrorKind::ConnectionRefused) => Failure::Refused(address),
            Err(kind) => Failure::Unreachable(address, kind),
        };
        // The first address is the preferred one.
        failure.get_or_insert(failed);
    }
    Err(failure.unwrap_or(Failure::NoAddress))
}

async fn resolve(host: &str) -> Result<Vec<IpAddr>, Failure> {
    match timeout(CONNECT_TIMEOUT, Resolver::new("/etc/resolv.conf".into()).lookup(host)).await {
        Ok(Ok(addresses)) => Ok(addresses),
        Ok(Err(ResolveError::Unknown(_))) => Err(Failure::NoAddress),
        Ok(Err(error)) => Err(Failure::Resolver(explain(&error))),
        Err(_) => Err(Failure::Resolver("the name servers of this machine do not respond".to_owned())),
    }
}

async fn exchange(url: &Url, from: SocketAddr, mut stream: Io, trust: &Trust) -> Result<Response, Failure> {
    let failed = |error: &dyn std::error::Error| Failure::Exchange(from, explain(error));
    if url.is_https {
        let config = tls::config(trust.clone(), None).map_err(|error| failed(&error))?;
        let name = ServerName::try_from(url.host.clone()).map_err(|error| failed(&error))?;
        stream = tls::connect(config, name, stream).await.map_err(|error| match HandshakeError::from(error) {
            HandshakeError::Certificate(why) => Failure::Certificate(from, why, None),
            error => failed(&error),
        })?;
    }
    let query = url.query.as_ref().map(|query| format!("?{query}")).unwrap_or_default();
    let request = Request::get(format!("{}{query}", url.path))
        .header(header::HOST, &url.authority)
        .header(header::USER_AGENT, "coracle-status")
        .header(header::ACCEPT, "*/*");
    let request = request.body(Body::empty()).map_err(|error| failed(&error))?;
    let (response, _connection) =
        http1_once(Http1Options::new(), stream, request).await.map_err(|error| failed(&error))?;
    let location = response.headers().get(header::LOCATION).and_then(|value| value.to_str().ok()).map(str::to_owned);
    let mut received = Response { from, status: response.status(), location, is_loop: false };
    received.is_loop =
        received.redirect(url).as_ref() == Some(url) && !response.headers().contains_key(header::SET_COOKIE);
    Ok(received)
}

/// Makes the result the first link. Its finding follows the objects' problems, which are the likelier cause.
/// `api` is the address at which the API server has just responded.
pub fn add_to(trace: &mut Trace, url: &Url, result: &Result<Response, Failure>, api: Option<IpAddr>) {
    let (findings, object) = (&mut trace.report.findings, Reference::new("", "URL", "", &url.to_string()));
    let problems = findings.iter().take_while(|finding| finding.is_problem()).count();
    let is_ready = trace.report.pending.is_empty();
    let finding = |detail: &str, (code, severity, remedy): Fault| {
        Finding::coded(code, format!("{url}: {detail}"), remedy).with_severity(severity).about(object.clone())
    };
    if let Err(Failure::Certificate(_, _, Some(response))) = result
        && !response.is_explained_by(&findings[..problems])
        && let Some(fault) = response.fault(is_ready).filter(|(code, ..)| *code == Code::UrlServerError)
    {
        findings.insert(problems, finding(&response.describe(), fault));
    }
    let (detail, fault) = match result {
        Ok(response) => (response.describe(), response.fault(is_ready)),
        Err(failure) => (failure.to_string(), failure.fault(url, api)),
    };
    let state = match (result, fault) {
        (Ok(response), Some(_)) if response.is_explained_by(&findings[..problems]) => LinkState::Affected,
        (_, Some(fault)) => {
            findings.insert(problems, finding(&detail, fault));
            LinkState::Broken
        }
        (Ok(response), None) => {
            // A broken site still redirects to HTTPS or to its login.
            if let Some(next) = response.redirect(url).filter(|next| next != url) {
                let reason = format!("it is not followed; to request it, run `coracle status {next}`");
                trace.report.unchecked.push(Unchecked::new("the redirect", reason));
            }
            for finding in findings.iter_mut().filter(|finding| finding.code == Code::NoRoute) {
                finding.severity = Severity::Advice;
                finding.remedy.insert_str(0, "something else serves the URL; if a route of this cluster should, ");
            }
            LinkState::Ok
        }
        (Err(_), None) => {
            let reason = format!("{detail}; give the address with --address");
            trace.report.unchecked.push(Unchecked::new("the request", reason));
            LinkState::Unchecked
        }
    };
    trace.links.insert(0, Link { object, state, detail });
}

/// The code, the severity and the remedy of a finding.
type Fault = (Code, Severity, String);

impl Response {
    fn redirect(&self, url: &Url) -> Option<Url> {
        if self.status.is_redirection() { url.redirected(self.location.as_ref()?) } else { None }
    }

    fn describe(&self) -> String {
        let redirect = match &self.location {
            _ if self.is_loop => ", to the same URL".to_owned(),
            Some(location) if self.status.is_redirection() => format!(", to {location} (not followed)"),
            _ => String::new(),
        };
        format!("{} responds with {}{redirect}", self.from, self.status)
    }

    /// A proxy sends 404 and 502 to 504 for many faults. Other errors come from the application, and a mere warning does not
    /// account for them unless it is about a backend.
    fn is_explained_by(&self, problems: &[Finding]) -> bool {
        let is_about_backend = |problem: &Finding| problem.related.as_ref().is_some_and(|it| it.kind == "Service");
        match self.status.as_u16() {
            404 | 502..=504 => !problems.is_empty(),
            _ => problems.iter().any(|problem| problem.severity == Severity::Critical || is_about_backend(problem)),
        }
    }

    fn fault(&self, is_ready: bool) -> Option<Fault> {
        let remedy = match self.status.as_u16() {
            404 => {
                let remedy =
                    "check the path, and that this address is the cluster's; the application may not have the page";
                return Some((Code::UrlNotFound, Severity::Warning, remedy.to_owned()));
            }
            502..=504 if !is_ready => "wait until the pending workloads are ready",
            502..=504 => {
                "the objects show no cause: check that this address is the cluster's, and read the logs of the pods"
            }
            _ if self.is_loop => {
                "have the application trust X-Forwarded-Proto or stop its own redirect to HTTPS, and check the route's redirects"
            }
            500.. => "the application reports an error: read the logs of its pods",
            _ => return None,
        };
        Some((Code::UrlServerError, Severity::Critical, remedy.to_owned()))
    }
}

impl Failure {
    /// None if the failure is no evidence of a fault.
    fn fault(&self, url: &Url, api: Option<IpAddr>) -> Option<Fault> {
        let Url { host, port, .. } = url;
        let (code, remedy) = match self {
            Failure::Resolver(_) => return None,
            Failure::NoAddress => {
                (Code::UrlUnresolved, format!("create a DNS record for {host}; to test without one, add --address IP"))
            }
            Failure::Refused(address) => (
                Code::UrlRefused,
                format!("check that {} is an address of the route, and that it serves port {port}", address.ip()),
            ),
            // The machine is up and has a route, so something filters this port.
            Failure::Unreachable(address, _) if api == Some(address.ip()) => (
                Code::UrlFiltered,
                format!(
                    "the API responds at that address, so a firewall blocks the port: allow it with `ufw allow {port}/tcp`, \
                     with `firewall-cmd --add-port={port}/tcp` and again with --permanent, or at the provider"
                ),
            ),
            Failure::Unreachable(address, _) => (
                Code::UrlUnreachable,
                format!(
                    "check that {} is an address of the route, that its machine is on, and that port {port} is forwarded \
                     to it; to test a node directly, add --address IP",
                    address.ip()
                ),
            ),
            Failure::Certificate(..) => (
                Code::UrlCertificateUntrusted,
                format!("give the route a valid certificate for {host}, or name a private CA in SSL_CERT_FILE"),
            ),
            Failure::Exchange(..) => (
                Code::UrlNoResponse,
                format!("check the scheme and port {port} of the URL, and read the logs of the pods"),
            ),
        };
        Some((code, Severity::Critical, remedy))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use coracle_diagnosis::Report;
    use coracle_http::tls::testing::Identity;
    use parking_lot::Mutex;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::super::subject::Subject;
    use super::*;

    const ADDRESS: SocketAddr = SocketAddr::new(IpAddr::V4(std::net::Ipv4Addr::new(192, 0, 2, 1)), 443);

    fn response(status: StatusCode) -> Response {
        Response { from: ADDRESS, status, location: None, is_loop: false }
    }

    /// The state of the request's link, then the codes.
    fn added(result: Result<Response, Failure>, is_broken: bool, api: Option<IpAddr>) -> String {
        let Ok(Subject::Url(url)) = Subject::parse("shop.example.com", None) else { panic!() };
        let mut trace = Trace { links: Vec::new(), report: Report::default() };
        if is_broken {
            trace.report.findings.push(Finding::coded(Code::CrashLoop, "", ""));
        }
        add_to(&mut trace, &url, &result, api);
        let codes = trace.report.findings.iter().map(|finding| &*finding.code);
        [trace.links[0].state.as_str()].into_iter().chain(codes).collect::<Vec<_>>().join(" ")
    }

    /// Starts a server that sends `head` to every request, with a self-signed certificate for `https`.
    /// Returns its URL, and the requests that it has received.
    async fn serve(scheme: &str, head: String) -> (String, Arc<Mutex<Vec<String>>>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("{scheme}://shop.test:{}", listener.local_addr().unwrap().port());
        let identity = Identity::new("shop.test", None, |_| {});
        let config = (scheme == "https").then(|| identity.acceptor(identity.der()).config().clone());
        let requests = Arc::<Mutex<Vec<String>>>::default();
        let received = requests.clone();
        tokio::spawn(async move {
            loop {
                let mut stream: Io = Box::new(listener.accept().await.unwrap().0);
                if let Some(config) = config.clone() {
                    let Ok(accepted) = tls::accept(config, stream).await else { continue };
                    stream = accepted;
                }
                let mut request = String::new();
                while !request.ends_with("\r\n\r\n") {
                    request.push(stream.read_u8().await.unwrap().into());
                }
                received.lock().push(request);
                stream.write_all(format!("HTTP/1.1 {head}\r\ncontent-length: 0\r\n\r\n").as_bytes()).await.unwrap();
                stream.flush().await.unwrap();
            }
        });
        (url, requests)
    }

    async fn visit_locally(url: &str) -> Result<Response, Failure> {
        let Ok(Subject::Url(url)) = Subject::parse(url, None) else { panic!() };
        visit(&url, Some(std::net::Ipv4Addr::LOCALHOST.into())).await
    }

    #[tokio::test]
    async fn an_untrusted_server_is_reported_and_receives_nothing_but_a_request_for_its_front_page() {
        let (url, requests) = serve("https", "500 Error".to_owned()).await;
        for secret in ["/hooks/secret", "/?token=secret"] {
            let result = visit_locally(&format!("{url}{secret}")).await;
            assert_eq!(added(result, false, None), "broken url-certificate-untrusted");
        }
        assert_eq!(*requests.lock(), [""; 0]);

        assert_eq!(added(visit_locally(&url).await, false, None), "broken url-certificate-untrusted url-server-error");
        let host = url.trim_start_matches("https://");
        let expected = format!("GET / HTTP/1.1\r\nhost: {host}\r\nuser-agent: coracle-status\r\naccept: */*\r\n\r\n");
        assert_eq!(*requests.lock(), [expected]);
    }

    #[tokio::test]
    async fn a_redirect_is_not_followed_but_listed_as_unchecked() {
        let (url, requests) = serve("http", "302 Found\r\nlocation: /send-invoices".to_owned()).await;
        let result = visit_locally(&url).await;
        assert_eq!(requests.lock().len(), 1);

        let Ok(Subject::Url(parsed)) = Subject::parse(&url, None) else { panic!() };
        let mut trace = Trace { links: Vec::new(), report: Report::default() };
        add_to(&mut trace, &parsed, &result, None);
        let reason = &trace.report.unchecked[0].reason;
        assert!(reason.contains(&format!("coracle status {url}/send-invoices")), "{reason}");
    }

    #[tokio::test]
    async fn a_redirect_to_the_same_url_is_a_fault_unless_a_cookie_may_end_it() {
        for (cookie, expected) in [("", "broken url-server-error"), ("\r\nset-cookie: a=1", "ok")] {
            let (url, requests) = serve("http", format!("302 Found\r\nlocation: /{cookie}")).await;
            assert_eq!(added(visit_locally(&url).await, false, None), expected);
            assert_eq!(requests.lock().len(), 1);
        }
    }

    #[test]
    fn the_cause_in_the_objects_comes_first() {
        let status = |code| Ok(response(StatusCode::from_u16(code).unwrap()));
        assert_eq!(added(status(401), false, None), "ok");
        assert_eq!(added(status(404), false, None), "broken url-not-found");
        assert_eq!(added(status(502), false, None), "broken url-server-error");
        assert_eq!(added(status(502), true, None), "affected crash-loop");
        assert_eq!(added(Err(Failure::NoAddress), true, None), "broken crash-loop url-unresolved");
        assert_eq!(added(Err(Failure::Resolver(String::new())), true, None), "unchecked crash-loop");
    }

    #[test]
    fn neither_a_warning_nor_a_certificate_hides_the_error_of_an_application() {
        let error = || response(StatusCode::INTERNAL_SERVER_ERROR);
        assert_eq!(added(Ok(error()), true, None), "broken crash-loop url-server-error");
        let untrusted = |response| Err(Failure::Certificate(ADDRESS, String::new(), Some(Box::new(response))));
        assert_eq!(added(untrusted(error()), false, None), "broken url-certificate-untrusted url-server-error");
        assert_eq!(added(untrusted(response(StatusCode::OK)), false, None), "broken url-certificate-untrusted");
    }

    #[test]
    fn only_a_redirect_on_the_same_host_has_a_target() {
        let Ok(Subject::Url(url)) = Subject::parse("http://shop.test", None) else { panic!() };
        let next = |location| url.redirected(location).map(|next| next.to_string());
        assert_eq!(next("/login?next=a#b").as_deref(), Some("http://shop.test/login"));
        assert_eq!(next("https://Shop.test/").as_deref(), Some("https://shop.test/"));
        assert_eq!(next("https://login.test/"), None);
        assert_eq!(next("//login.test/"), None);
    }

    #[test]
    fn a_missing_route_is_advice_if_the_url_works() {
        let Ok(Subject::Url(url)) = Subject::parse("shop.example.com", None) else { panic!() };
        for (status, is_problem) in [(StatusCode::OK, false), (StatusCode::NOT_FOUND, true)] {
            let findings = vec![Finding::coded(Code::NoRoute, "", "")];
            let mut trace = Trace { links: Vec::new(), report: Report { findings, ..Report::default() } };
            add_to(&mut trace, &url, &Ok(response(status)), None);
            assert_eq!(trace.report.findings.iter().map(Finding::is_problem).collect::<Vec<_>>(), [is_problem]);
        }
    }

    #[test]
    fn a_firewall_is_named_only_where_the_machine_responds_on_another_port() {
        let silent = || Err(Failure::Unreachable(ADDRESS, ErrorKind::TimedOut));
        assert_eq!(added(silent(), false, None), "broken url-unreachable");
        assert_eq!(added(silent(), false, Some(ADDRESS.ip())), "broken url-filtered");
        assert_eq!(added(Err(Failure::Refused(ADDRESS)), false, Some(ADDRESS.ip())), "broken url-refused");
    }
}
