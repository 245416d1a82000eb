//! Decides which requests are accepted.
//!
//! # The problem
//!
//! Only processes on this machine can reach a loopback address. But a browser is such a process, and any web page can
//! make it send requests:
//!
//! - A page can send simple requests to any address, without reading the answers.
//! - A page can give its own host name the address 127.0.0.1 (DNS rebinding). Then the browser takes the agent for a part
//!   of the page, and lets the page read everything.
//!
//! # The rules
//!
//! - A request that changes something needs the token, which no other page has, or a certificate.
//! - Reading needs credentials, too. Loopback is no protection: it admits every user of the machine, and every caller of a
//!   proxy there. Only the metrics stay open on this machine.
//! - A request from a page of another origin is refused. Otherwise a page could use the certificate of the browser.
//! - Without credentials, the `Host` must be an IP address, `localhost` or a permitted name. After a rebinding, it is the
//!   name of the page. HTTP/2 has no `Host`: there, the authority of the request's URI counts.
//!
//! Only the server can tell the [`Source`] of a request: a header proves nothing.
//!
//! A person gives a browser the token as a password (`Authorization: Basic`). The browser then adds it to requests by
//! itself, so it counts only for reading.
//!
//! The token or the certificate also decides which leases a request may use: [`HttpCaller::check`].

use std::{
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

use axum::{
    RequestExt as _,
    extract::{ConnectInfo, Request, State},
    http::{
        HeaderMap, HeaderValue, Method, StatusCode, Uri,
        header::{AUTHORIZATION, HOST, ORIGIN, WWW_AUTHENTICATE},
        uri::Authority,
    },
    middleware::Next,
    response::{IntoResponse as _, Response},
};
use base64::{Engine as _, engine::general_purpose::STANDARD};

use super::{Problem, Shared};
use crate::{
    rpc,
    runtime::{Either, select2},
    transport::PeerIdentity,
    types::{AgentName, Permissions, Rights, Role, is_same_secret},
};

/// The settings for access.
#[derive(Default, Clone)]
pub(super) struct AccessRules {
    /// A token that may use every lease.
    pub(super) token: Option<String>,
    pub(super) reads: Reads,
    /// Names that are permitted as the `Host`.
    pub(super) hosts: Vec<String>,
}

/// The reads that need no credentials.
#[derive(Default, Clone, Copy)]
pub(super) enum Reads {
    /// Those that the module's documentation names.
    #[default]
    Usual,
    /// None.
    Protected,
    /// All on this machine, and all in a program's own server.
    Open,
}

/// Where a request comes from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Source {
    ThisMachine,
    /// Another machine, at a port of this library.
    Network,
    /// Another machine at a program's own server, or any caller if that server doesn't tell their addresses.
    NetworkOfProgram,
}

/// The sender of an accepted request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct HttpCaller {
    rights: Rights,
    /// The name in its certificate. Other callers choose the names of their agents.
    agent: Option<AgentName>,
}

impl HttpCaller {
    /// Checks that the caller may send this request.
    pub(super) fn check(&self, request: &rpc::Request) -> Result<(), Problem> {
        request.check_permission(&self.rights, self.agent.as_ref()).map_err(Problem::denied)
    }
}

/// Refuses a request that breaks the rules. Gives the others their [`HttpCaller`].
pub(super) async fn check(State(shared): State<Arc<Shared>>, mut request: Request, next: Next) -> Response {
    let (method, headers) = (request.method().clone(), request.headers().clone());
    let host = host_of(&headers, request.uri()).to_owned();
    let access = &shared.access;
    // Only this library's listener adds it.
    let certified = request.extensions().get::<Arc<PeerIdentity>>().cloned();
    let source = source_of(&mut request).await;
    let is_open = access.is_open_to(source, request.uri().path() == "/metrics");
    let check = |permissions: &Permissions| {
        access.check(&method, &host, &headers, certified.as_deref(), is_open, permissions)
    };
    let permissions = &shared.agent.security().permissions;
    let caller = match check(&permissions.get()) {
        Ok(caller) => caller,
        Err(problem) => {
            let mut response = problem.into_response();
            let is_page = request.uri().path() == "/";
            if is_page
                && response.status() == StatusCode::UNAUTHORIZED
                && access.has_tokens(&permissions.get())
            {
                // Makes a browser ask for a password.
                let challenge =
                    HeaderValue::from_static("Basic realm=\"leasehold: the password is the token\"");
                response.headers_mut().append(WWW_AUTHENTICATE, challenge);
            }
            return response;
        }
    };
    request.extensions_mut().insert(caller.clone());
    let changed = permissions.until(|present| check(present).ok().as_ref() != Some(&caller));
    match select2(next.run(request), changed).await {
        Either::First(response) => response,
        Either::Second(()) => {
            Problem::unknown("the permissions changed during the request; send it again").into_response()
        }
    }
}

async fn source_of(request: &mut Request) -> Source {
    // Only this library's listener adds it.
    if let Some(source) = request.extensions().get::<Source>() {
        return *source;
    }
    match request.extract_parts::<ConnectInfo<SocketAddr>>().await {
        Ok(address) if address.ip().to_canonical().is_loopback() => Source::ThisMachine,
        Ok(_) | Err(_) => Source::NetworkOfProgram,
    }
}

impl AccessRules {
    /// Whether a read needs no credentials.
    fn is_open_to(&self, source: Source, is_for_metrics: bool) -> bool {
        match self.reads {
            Reads::Usual => source == Source::ThisMachine && is_for_metrics,
            Reads::Protected => false,
            Reads::Open => source != Source::Network,
        }
    }

    pub(super) fn has_tokens(&self, permissions: &Permissions) -> bool {
        self.token.is_some() || permissions.has_tokens()
    }

    pub(super) fn check(
        &self,
        method: &Method,
        host: &str,
        headers: &HeaderMap,
        certified: Option<&PeerIdentity>,
        is_open: bool,
        permissions: &Permissions,
    ) -> Result<HttpCaller, Problem> {
        if let Some(origin) = headers.get(ORIGIN)
            && !is_same_origin(origin.as_bytes(), host)
        {
            return Err(Problem::forbidden(
                "a web page of another origin may not send requests to this agent".to_owned(),
            ));
        }
        let is_read = matches!(*method, Method::GET | Method::HEAD);
        let has_tokens = self.has_tokens(permissions);
        let (rights, agent) = match (headers.get(AUTHORIZATION), certified) {
            (Some(given), _) if has_tokens => {
                let password = basic_password(given.as_bytes()).filter(|_| is_read);
                let rights =
                    after_scheme(given.as_bytes(), b"Bearer ").or(password.as_deref()).and_then(|given| {
                        let is_own = self.token.as_ref().is_some_and(|token| is_same_secret(token, given));
                        if is_own { Some(Rights::of_role(Role::Client)) } else { permissions.of_token(given) }
                    });
                (rights.ok_or_else(|| Problem::unauthorized(why_refused(given.as_bytes())))?, None)
            }
            (_, Some(certified)) => {
                let rights = certified.rights(permissions).map_err(Problem::denied)?;
                (rights, Some(certified.name.clone()))
            }
            (_, None) if has_tokens && !(is_read && is_open) => {
                return Err(Problem::unauthorized(
                    "this request needs a token, or over TLS a certificate of the cluster; send \
                     `Authorization: Bearer TOKEN`",
                ));
            }
            (_, None) if !is_open => {
                return Err(Problem::unauthorized(
                    "this request needs a token, or over TLS a certificate of the cluster, and this agent has no \
                     token; start it with one (--http-token-file or --http-reader-token-file, HttpApi::token, or \
                     serve_http(token=...) in Python)",
                ));
            }
            (_, None) if !is_read => {
                return Err(Problem::forbidden(
                    "this agent has no token for HTTP, so it answers only queries; start it with one \
                     (--http-token-file, HttpApi::token, or serve_http(token=...) in Python)"
                        .to_owned(),
                ));
            }
            (_, None) if self.is_permitted_host(host) => (Rights::of_role(Role::Reader), None),
            (_, None) => {
                return Err(Problem::forbidden(format!(
                    "the host {host:?} is not permitted without a token; use an IP address or localhost, or send \
                     `Authorization: Bearer TOKEN`"
                )));
            }
        };
        if !is_read && !rights.role.covers(Role::Client) {
            return Err(Problem::forbidden("this token or certificate may only read".to_owned()));
        }
        Ok(HttpCaller { rights, agent })
    }

    fn is_permitted_host(&self, host: &str) -> bool {
        let Ok(authority) = host.parse::<Authority>() else { return false };
        let name = authority.host();
        let ip = name.trim_start_matches('[').trim_end_matches(']');
        ip.parse::<IpAddr>().is_ok()
            || name.eq_ignore_ascii_case("localhost")
            || self.hosts.iter().any(|permitted| name.eq_ignore_ascii_case(permitted))
    }
}

/// The host and port that the request was sent to. Empty if it names none.
pub(super) fn host_of<'a>(headers: &'a HeaderMap, uri: &'a Uri) -> &'a str {
    match headers.get(HOST) {
        Some(host) => host.to_str().unwrap_or_default(),
        None => uri.authority().map_or("", Authority::as_str),
    }
}

/// Whether the origin is a page that was loaded from this host.
fn is_same_origin(origin: &[u8], host: &str) -> bool {
    let page_host = origin.strip_prefix(b"http://").or_else(|| origin.strip_prefix(b"https://"));
    !host.is_empty() && page_host.is_some_and(|page_host| page_host.eq_ignore_ascii_case(host.as_bytes()))
}

/// The rest of the header `Authorization`, if it begins with this scheme.
fn after_scheme<'a>(header: &'a [u8], scheme: &[u8]) -> Option<&'a [u8]> {
    let (start, rest) = header.split_at_checked(scheme.len())?;
    start.eq_ignore_ascii_case(scheme).then_some(rest)
}

/// The password in the header. The name of the user doesn't matter.
fn basic_password(header: &[u8]) -> Option<Vec<u8>> {
    let user_and_password = STANDARD.decode(after_scheme(header, b"Basic ")?).ok()?;
    user_and_password.splitn(2, |&byte| byte == b':').nth(1).map(<[u8]>::to_vec)
}

/// Why this `Authorization` header gives no rights. A proxy with its own login passes that header on by default.
fn why_refused(header: &[u8]) -> &'static str {
    match basic_password(header) {
        Some(_) => {
            "a password counts only for reading, and only if it is a token of this agent; if it is the password \
             of a proxy, let the proxy replace the header `Authorization` by `Bearer TOKEN`"
        }
        None => {
            "the token is wrong; send `Authorization: Bearer TOKEN`, and check that no proxy puts its own \
             credentials there"
        }
    }
}

#[cfg(test)]
mod tests {
    use axum::http::{HeaderName, StatusCode};

    use super::*;
    use crate::types::LeasePermissions;

    const TOKEN: &str = "0123456789abcdef";

    /// The status for a request with these headers, if reads are open; 200 if it is accepted.
    fn status(rules: &AccessRules, method: Method, headers: &[(HeaderName, &str)]) -> u16 {
        let headers = headers.iter().map(|(name, value)| (name.clone(), value.parse().unwrap())).collect();
        let caller = rules.check(
            &method,
            host_of(&headers, &Uri::default()),
            &headers,
            None,
            true,
            &Permissions::default(),
        );
        caller.map_or_else(|refusal| refusal.into_response().status(), |_| StatusCode::OK).as_u16()
    }

    #[test]
    fn change_needs_the_token() {
        let host = (HOST, "127.0.0.1:7180");
        let bearer = format!("Bearer {TOKEN}");
        let without = AccessRules::default();
        assert_eq!(status(&without, Method::POST, std::slice::from_ref(&host)), 403);
        assert_eq!(status(&without, Method::POST, &[host.clone(), (AUTHORIZATION, "Bearer ")]), 403);
        assert_eq!(status(&without, Method::GET, std::slice::from_ref(&host)), 200);
        let with = AccessRules { token: Some(TOKEN.to_owned()), ..AccessRules::default() };
        assert_eq!(status(&with, Method::POST, std::slice::from_ref(&host)), 401);
        assert_eq!(status(&with, Method::POST, &[host.clone(), (AUTHORIZATION, &bearer)]), 200);
        for wrong in
            ["Bearer ", "Bearer 0123456789abcdeX", "Bearer 0123", "Basic 0123456789abcdef", "", TOKEN]
        {
            for method in [Method::POST, Method::GET] {
                assert_eq!(status(&with, method, &[host.clone(), (AUTHORIZATION, wrong)]), 401, "{wrong}");
            }
        }
    }

    #[test]
    fn certificate_or_named_token_decides_what_a_request_may_do() {
        let rules = AccessRules::default();
        let leases =
            LeasePermissions { acquire: vec!["orders/*".parse().unwrap()], ..LeasePermissions::default() };
        let name: AgentName = "billing".parse().unwrap();
        let permissions = Permissions::default()
            .certificate(Role::Client, name.clone(), leases.clone())
            .token("deploy", TOKEN, leases);
        let headers = |token: &str| HeaderMap::from_iter([(AUTHORIZATION, token.parse().unwrap())]);
        let check = |method, headers: &HeaderMap, role: Option<Role>, name: &AgentName| {
            let certified = role.map(|role| PeerIdentity { role, name: name.clone() });
            rules.check(&method, "", headers, certified.as_ref(), false, &permissions)
        };
        let watch = |prefix: &str| rpc::Request::Leases {
            prefix: prefix.to_owned(),
            after: None,
            limit: 1,
            with_expiry: false,
        };
        let none = HeaderMap::new();
        let by_certificate = check(Method::POST, &none, Some(Role::Client), &name).unwrap();
        let by_token = check(Method::POST, &headers(&format!("Bearer {TOKEN}")), None, &name).unwrap();
        for caller in [by_certificate, by_token] {
            assert!(caller.check(&watch("orders/")).is_ok() && caller.check(&watch("")).is_err());
        }
        assert!(check(Method::GET, &none, Some(Role::Reader), &name).is_ok());
        assert!(
            check(Method::POST, &none, Some(Role::Reader), &name).is_err(),
            "a reader can't change anything"
        );
        let other = "other".parse().unwrap();
        assert!(check(Method::GET, &none, Some(Role::Client), &other).is_err(), "it is not listed");
        assert!(check(Method::GET, &none, None, &name).is_err(), "reads are protected");
    }

    #[test]
    fn web_page_cannot_read_through_a_rebound_name() {
        let rules = AccessRules { hosts: vec!["agents.example".to_owned()], ..AccessRules::default() };
        for host in ["127.0.0.1:7180", "10.0.0.1", "[::1]:7180", "LocalHost:7180", "agents.example:7180"] {
            assert_eq!(status(&rules, Method::GET, &[(HOST, host)]), 200, "{host}");
        }
        for host in ["evil.example:7180", "127.0.0.1.evil.example", "localhost.evil.example", "", "a b"] {
            assert_eq!(status(&rules, Method::GET, &[(HOST, host)]), 403, "{host}");
        }
        assert_eq!(status(&rules, Method::GET, &[]), 403);
    }

    #[test]
    fn web_page_of_another_origin_is_refused_even_with_the_token() {
        let rules = AccessRules { token: Some(TOKEN.to_owned()), ..AccessRules::default() };
        let bearer = format!("Bearer {TOKEN}");
        for (origin, expected) in [
            ("http://127.0.0.1:7180", 200),
            ("https://127.0.0.1:7180", 200),
            ("http://127.0.0.1:8080", 403),
            ("http://evil.example", 403),
            ("null", 403),
        ] {
            let headers = [(HOST, "127.0.0.1:7180"), (ORIGIN, origin), (AUTHORIZATION, &*bearer)];
            assert_eq!(status(&rules, Method::POST, &headers), expected, "{origin}");
            assert_eq!(status(&rules, Method::GET, &headers[..2]), expected, "{origin}");
        }
    }
}
