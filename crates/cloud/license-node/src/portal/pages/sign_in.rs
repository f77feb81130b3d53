//! Finds the person behind a request: by the header of an identity proxy, or by a session cookie
//! that the browser got for a one-time link. Each request reads the person from the database, so a
//! removal or a new role takes effect at once on all servers.

use std::net::IpAddr;
use std::time::Instant;

use anyhow::Context;
use axum::body::Body;
use axum::http::header::{ORIGIN, SET_COOKIE};
use axum::http::request::Parts;
use axum::http::{HeaderName, Method, StatusCode};
use axum::response::{IntoResponse, Redirect, Response};
use clap::Args;
use leasehold_office::operations::submission::Submission;
use leasehold_office::store::people::{self, Person, SignInKind};
use leasehold_office::store::suspension;
use leasehold_office::text::quoted;
use leasehold_pages::{Block, Form, Page, Section, http, to_sentence};
use leasehold_transport::{PeerInfo, TrustedProxies};

use super::visit::{Answer, NONCE_FIELD, Visit, submission};
use super::{PageServer, Refusal, read_fields, refuse, render};

#[derive(Args, Clone, Debug)]
pub(crate) struct SignInOptions {
    /// The header in which your identity proxy names the person who uses the pages, such as
    /// X-Forwarded-Email.
    #[arg(long, value_name = "NAME", requires_all = ["office", "identity_proxy"])]
    identity_header: Option<HeaderName>,
    /// An IP address from which --identity-header counts. May be repeated.
    #[arg(long, value_name = "IP", requires = "identity_header")]
    identity_proxy: Vec<IpAddr>,
}

/// Browsers accept a `__Host-` cookie only over TLS, and bind it to the exact host.
const SECURE_COOKIE: &str = "__Host-license-node";
const PLAIN_COOKIE: &str = "license-node";
/// The form has only the link's secret.
const SIGN_IN_BYTES_MAX: usize = 1_024;
const HOW_TO_SIGN_IN: &str = "Ask your administrator for a link from `license-node link NAME`.";

impl PageServer {
    /// Returns the person, and the secret of the session unless the identity proxy has named them.
    pub(super) async fn authenticate(
        &self,
        head: &Parts,
    ) -> anyhow::Result<(Person, Option<String>)> {
        if suspension::is_suspended(&mut *self.portal.store.read().await?).await? {
            return Err(refuse(StatusCode::SERVICE_UNAVAILABLE, to_sentence(suspension::NOTICE)));
        }
        if let Some(name) = self.name_from_proxy(head)? {
            let person = people::find(&mut *self.portal.store.read().await?, &name).await?;
            let reason = format!(
                "{} has no access. Ask your administrator to run `license-node person add`.",
                quoted(&name)
            );
            return Ok((person.ok_or_else(|| refuse(StatusCode::FORBIDDEN, reason))?, None));
        }
        let cookie = |name| http::cookies(&head.headers, name).next();
        if let Some(secret) = cookie(SECURE_COOKIE).or(cookie(PLAIN_COOKIE))
            && let Some(person) = self.find_sign_in(SignInKind::Session, secret).await?
        {
            return Ok((person, Some(secret.to_owned())));
        }
        let mut reason =
            format!("You are not signed in, or your session has ended. {HOW_TO_SIGN_IN}");
        if self.sign_in.identity_header.as_ref().is_some_and(|name| head.headers.contains_key(name))
        {
            let address = peer(head)?.address.ip();
            reason +=
                &format!(" The identity header from {address} was ignored: see --identity-proxy.");
        }
        Err(refuse(StatusCode::UNAUTHORIZED, reason))
    }

    /// A GET only shows a button, because mail scanners and chat programs fetch links.
    pub(super) async fn handle_sign_in(
        &self,
        head: &Parts,
        body: Body,
    ) -> anyhow::Result<Response> {
        let fields = read_fields(head, body, SIGN_IN_BYTES_MAX).await?;
        if head.method != Method::POST {
            let token = Some(fields.text("link").to_owned());
            let hidden = vec![(NONCE_FIELD.to_owned(), Submission::new_nonce()?)];
            let submit = "Sign in".to_owned();
            let form = Form { action: fields.path, token, hidden, submit, ..Form::default() };
            let hours = SignInKind::Session.lifetime_s() / 3_600;
            let text = Block::Text(format!("This browser stays signed in for {hours} hours."));
            let section = Section::new("Your link works once", [text, Block::Form(form)]);
            return Ok(render(StatusCode::OK, &Page::new("Sign in", [section]), None));
        }
        let client = self.failed_sign_ins.identify_client(peer(head)?, &head.headers);
        if !self.failed_sign_ins.is_allowed(client, Instant::now()) {
            let reason = "Too many sign-ins from your address have failed. Wait a minute.";
            return Err(refuse(StatusCode::TOO_MANY_REQUESTS, reason));
        }
        let link = fields.text("token");
        let session = submission(&fields)?.session();
        // Only a valid link takes the write lock.
        if let Some(person) = self.find_sign_in(SignInKind::Link, link).await? {
            self.portal.office(person.name).sign_in(link, &session).await?;
        }
        // A repeat of the form finds the session that it has begun before.
        if self.find_sign_in(SignInKind::Session, &session).await?.is_some() {
            let cookie = self.cookie(head, &session, SignInKind::Session.lifetime_s());
            return Ok(([(SET_COOKIE, cookie)], Redirect::to("/")).into_response());
        }
        self.failed_sign_ins.record_request(client, Instant::now());
        let reason = format!("The link is used, expired or incomplete. {HOW_TO_SIGN_IN}");
        Err(refuse(StatusCode::FORBIDDEN, reason))
    }

    pub(super) async fn sign_out(&self, head: &Parts, visit: &Visit) -> anyhow::Result<Answer> {
        let Some(session) = &visit.session else {
            return Err(refuse(StatusCode::BAD_REQUEST, "Sign out at your identity proxy."));
        };
        visit.office.sign_out(session).await?;
        let page = signed_out_page();
        Ok(Answer::Other(([(SET_COOKIE, self.cookie(head, "", 0))], page).into_response()))
    }

    fn name_from_proxy(&self, head: &Parts) -> anyhow::Result<Option<String>> {
        let SignInOptions { identity_header, identity_proxy } = &self.sign_in;
        let Some(header) = identity_header else { return Ok(None) };
        TrustedProxies::from_addresses(identity_proxy)
            .header(peer(head)?.address.ip(), &head.headers, header)
            .map_err(|error| refuse(StatusCode::FORBIDDEN, to_sentence(&error.to_string())))
    }

    async fn find_sign_in(&self, kind: SignInKind, secret: &str) -> anyhow::Result<Option<Person>> {
        people::find_sign_in(&mut *self.portal.store.read().await?, kind, secret).await
    }

    /// With `SameSite=Lax`, links from tickets work. That is safe, because a GET changes nothing.
    fn cookie(&self, head: &Parts, secret: &str, lifetime_s: i64) -> String {
        // A form's origin shows whether the browser uses TLS, even if a proxy ends it.
        let is_https =
            head.headers.get(ORIGIN).is_some_and(|origin| origin.as_bytes().starts_with(b"https:"));
        let (name, secure) = if is_https || self.portal.is_encrypted {
            (SECURE_COOKIE, "; Secure")
        } else {
            (PLAIN_COOKIE, "")
        };
        format!("{name}={secret}; Path=/; Max-Age={lifetime_s}; HttpOnly; SameSite=Lax{secure}")
    }
}

/// Whether the request asks to end a session that has ended. `error` is that of its authentication.
pub(super) fn is_repeated_sign_out(head: &Parts, error: &anyhow::Error) -> bool {
    head.method == Method::POST
        && head.uri.path() == "/sign-out"
        && http::is_same_origin(&head.headers, None)
        && matches!(error.downcast_ref(), Some(Refusal(StatusCode::UNAUTHORIZED, _)))
}

pub(super) fn signed_out_page() -> Response {
    let section = Section::new("To sign in again", [Block::text(HOW_TO_SIGN_IN)]);
    render(StatusCode::OK, &Page::new("You have signed out", [section]), None)
}

fn peer(head: &Parts) -> anyhow::Result<&PeerInfo> {
    head.extensions.get().context("the request has no peer")
}
