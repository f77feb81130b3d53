//! The session store of the dashboard: one-time sign-in links, and the sessions that they open.
//!
//! * **Shared** ones work at every node. The node keeps them in the replicated ledger, behind the
//!   trait [`SharedSessions`]. Their tokens look like `17.Xq3v0mB9…`: a number and a secret.
//! * **Local** ones are in one node's memory. They let an operator sign in while the cluster can't
//!   commit. Their tokens are only a secret.
//!
//! Only hashes of secrets are stored, so the timing of a lookup reveals no secret.

mod local;
mod user;

use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use leasehold_display::format_remaining;
use leasehold_transport::{ClientCertificate, Identity};
use leasehold_wire::v1;
use local::LocalSessions;
use sha2::{Digest, Sha256};
use tokio::sync::Semaphore;
pub use user::{InvitationNumber, UserIdentity};

/// For a link that a certificate's holder requests: long enough to copy it into a browser.
pub const LINK_LIFETIME: Duration = Duration::from_mins(1);
/// For the session of such a link: one shift of work.
pub const MAX_SESSION_AGE: Duration = Duration::from_hours(8);
/// Limits the streams of live page updates at a node. Browsers open at most six connections to a
/// host, and each stream occupies one.
const MAX_STREAMS_PER_SESSION: usize = 4;

/// The links and sessions that a node accepts. Clones share them. The default has only local ones.
#[derive(Clone, Default)]
pub struct SessionStore {
    local: Arc<LocalSessions>,
    shared: Option<Arc<dyn SharedSessions>>,
    /// For each session that has a request or a stream in flight.
    stream_permits: Arc<Mutex<BTreeMap<SecretHash, Arc<Semaphore>>>>,
}

/// The links and sessions of the cluster. An unknown key never causes a commit.
#[tonic::async_trait]
pub trait SharedSessions: Send + Sync {
    /// `None` until the node is a member of a cluster.
    fn cluster_id(&self) -> Option<String>;

    /// Finds an unused link.
    async fn find_link(&self, link: TokenKey) -> Result<SharedAccess, SessionError>;

    /// Turns a link into a session with the same number, and the secret whose hash is `session`.
    /// A retry with the same `session` succeeds while that session lasts.
    async fn use_link(
        &self,
        link: TokenKey,
        session: SecretHash,
        address: IpAddr,
    ) -> Result<SharedAccess, SessionError>;

    /// Finds a session, and keeps it from becoming idle.
    async fn find_session(&self, session: TokenKey) -> Result<SharedAccess, SessionError>;

    /// Ends a session at this node. Returns whether the cluster has confirmed it, too.
    async fn sign_out(&self, session: TokenKey) -> bool;
}

type SecretHash = [u8; 32];

/// What a shared token is looked up by.
#[derive(Clone, Copy, Debug)]
pub struct TokenKey {
    pub number: u64,
    pub hash: SecretHash,
}

/// What a shared link or session gives.
#[derive(Debug)]
pub struct SharedAccess {
    pub user: UserIdentity,
    /// The time until the session ends.
    pub remaining_ms: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SessionError {
    InvalidLink,
    Ended,
    /// The token may be newer than this node's copy of the ledger.
    NodeIsBehind,
    NoLeader,
    NoRandomBytes,
}

#[derive(Debug)]
pub struct Session {
    pub user: UserIdentity,
    /// Each form that changes something contains this secret, so other websites can't forge it.
    /// It is derived from the cookie, so all nodes compute the same one.
    pub csrf_token: String,
    pub stream_permits: Arc<Semaphore>,
    /// How long the browser keeps the cookie. `None`: until the browser closes.
    pub cookie_lifetime: Option<Duration>,
}

impl SessionStore {
    #[must_use]
    pub fn new(node_id: u64, shared: Arc<dyn SharedSessions>) -> Self {
        Self {
            local: Arc::new(LocalSessions::new(node_id)),
            shared: Some(shared),
            ..Self::default()
        }
    }

    /// Returns the token of a new local link, or `None` if the system gave no random bytes.
    #[must_use]
    pub fn create_link(
        &self,
        identity: Option<Arc<Identity>>,
        certificate: Option<ClientCertificate>,
    ) -> Option<String> {
        let secret = generate_secret()?;
        self.local.add_link(&secret, UserIdentity::of_certificate(identity, certificate));
        Some(secret)
    }

    /// The local links and sessions, the oldest first.
    #[must_use]
    pub fn list_local(&self) -> Vec<v1::DashboardSession> {
        self.local.list()
    }

    /// Ends a local link or session. Returns `false` if there is none with this number.
    pub fn end_local(&self, number: u64) -> bool {
        self.local.end(number)
    }

    pub fn cluster_id(&self) -> Option<String> {
        self.shared.as_ref()?.cluster_id()
    }

    /// Says whom a link signs in, without consuming it.
    pub async fn describe_link(&self, link: &str) -> String {
        let Some((shared, key)) = self.shared_key(link) else {
            return "You get the role of the certificate that asked for this link.".to_owned();
        };
        match shared.find_link(key).await {
            Ok(SharedAccess { user, remaining_ms }) => {
                let name = user.holder().name;
                let person = if name.is_empty() { name } else { format!(" as {name},") };
                let role = user.role().as_str();
                let time = format_remaining(remaining_ms);
                format!("You sign in{person} with the role {role}, for up to {time}.")
            }
            Err(error) => error.to_string(),
        }
    }

    /// Consumes a link. Returns the new session and its token.
    ///
    /// `retry_key` is a secret idempotency key. A shared session's secret is derived from it, so a
    /// browser that got no confirmation can retry at any node, even if the commit has succeeded.
    pub async fn sign_in(
        &self,
        link: &str,
        retry_key: &str,
        address: IpAddr,
    ) -> Result<(Arc<Session>, String), SessionError> {
        let Some((shared, key)) = self.shared_key(link) else {
            let secret = generate_secret().ok_or(SessionError::NoRandomBytes)?;
            let user = self.local.use_link(link, &secret, address);
            return Ok((
                self.session(user.ok_or(SessionError::InvalidLink)?, &secret, None),
                secret,
            ));
        };
        let secret = URL_SAFE_NO_PAD.encode(hash_secret(&format!("session\n{link}\n{retry_key}")));
        let access = shared.use_link(key, hash_secret(&secret), address).await?;
        let token = shared_token(key.number, &secret);
        Ok((self.shared_session(access, &token), token))
    }

    /// Finds a session, and keeps it from becoming idle.
    pub async fn find(&self, token: &str) -> Result<Arc<Session>, SessionError> {
        Ok(match self.shared_key(token) {
            Some((shared, key)) => self.shared_session(shared.find_session(key).await?, token),
            None => self.session(self.local.find(token).ok_or(SessionError::Ended)?, token, None),
        })
    }

    /// The session of a user whom the identity proxy names in each request. It is not stored.
    pub fn for_proxy(&self, user: UserIdentity, browser_secret: &str) -> Arc<Session> {
        let token = format!("{browser_secret}\n{}", user.name());
        self.session(user, &token, None)
    }

    /// Ends a session. Returns a warning for the user if other nodes may still accept it.
    pub async fn sign_out(&self, token: &str) -> Option<&'static str> {
        let Some((shared, key)) = self.shared_key(token) else {
            self.local.sign_out(token);
            return None;
        };
        (!shared.sign_out(key).await).then_some(
            "This browser is signed out, but this node can't reach a leader. Other nodes accept a \
             copy of your cookie until it can. If this node restarts first, they do so until the \
             session expires or is revoked.",
        )
    }

    fn shared_key(&self, token: &str) -> Option<(&dyn SharedSessions, TokenKey)> {
        let (number, secret) = token.split_once('.')?;
        let key = TokenKey { number: number.parse().ok()?, hash: hash_secret(secret) };
        // Another spelling, such as `017`, would get its own share of the node's streams.
        (key.number.to_string() == number).then_some((self.shared.as_deref()?, key))
    }

    fn shared_session(&self, access: SharedAccess, token: &str) -> Arc<Session> {
        // An invited person can't get another link alone, so the cookie outlives the browser.
        let lifetime = Duration::from_secs(access.remaining_ms.div_ceil(1_000));
        let cookie_lifetime = access.user.invitation.map(|_| lifetime);
        self.session(access.user, token, cookie_lifetime)
    }

    fn session(
        &self,
        user: UserIdentity,
        token: &str,
        cookie_lifetime: Option<Duration>,
    ) -> Arc<Session> {
        // With the prefix, this differs from the stored hash.
        let derived = hash_secret(&format!("csrf\n{token}"));
        let mut in_use = self.stream_permits.lock().unwrap_or_else(PoisonError::into_inner);
        in_use.retain(|_, permits| Arc::strong_count(permits) > 1);
        let permits = in_use
            .entry(derived)
            .or_insert_with(|| Arc::new(Semaphore::new(MAX_STREAMS_PER_SESSION)));
        let stream_permits = Arc::clone(permits);
        let csrf_token = URL_SAFE_NO_PAD.encode(derived);
        Arc::new(Session { user, csrf_token, stream_permits, cookie_lifetime })
    }
}

impl Session {
    pub fn has_csrf_token(&self, token: &str) -> bool {
        // Compares hashes, so that the timing reveals nothing about the token.
        hash_secret(token) == hash_secret(&self.csrf_token)
    }

    /// A flash message as the value of a cookie. It has a tag, because other servers on the same
    /// host can set cookies, too.
    pub fn seal_notice(&self, notice: &str) -> String {
        let key = &self.csrf_token;
        let inner = hash_secret(&format!("{key}\n{notice}"));
        let tag = Sha256::new().chain_update(key).chain_update(inner).finalize();
        format!("{}.{}", URL_SAFE_NO_PAD.encode(notice), URL_SAFE_NO_PAD.encode(tag))
    }

    /// `None` unless this session has sealed the message.
    pub fn open_notice(&self, sealed: &str) -> Option<String> {
        let (encoded, _) = sealed.split_once('.')?;
        let notice = String::from_utf8(URL_SAFE_NO_PAD.decode(encoded).ok()?).ok()?;
        (hash_secret(&self.seal_notice(&notice)) == hash_secret(sealed)).then_some(notice)
    }
}

impl SessionError {
    /// Whether the same token may work later, or at another node.
    pub fn is_temporary(self) -> bool {
        match self {
            Self::InvalidLink | Self::Ended => false,
            Self::NodeIsBehind | Self::NoLeader | Self::NoRandomBytes => true,
        }
    }
}

impl fmt::Display for SessionError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::InvalidLink => {
                "The link was used already, has expired, was revoked, or is not valid here."
            }
            Self::Ended => "You are not signed in, or your session has ended.",
            Self::NodeIsBehind => "This node can't reach a leader, and doesn't know your sign-in.",
            Self::NoLeader => {
                "No leader has confirmed your sign-in in time. Try again on this page, because the \
                 link may not work a second time. A new link from `leasehold dashboard` works \
                 without a leader."
            }
            Self::NoRandomBytes => "The node's operating system gave no random bytes.",
        })
    }
}

/// Whether a token is for all nodes.
pub fn is_shared(token: &str) -> bool {
    token.contains('.')
}

#[must_use]
pub fn shared_token(number: u64, secret: &str) -> String {
    format!("{number}.{secret}")
}

/// `None` if the operating system gave no random bytes.
#[must_use]
pub fn generate_secret() -> Option<String> {
    let mut bytes = [0; 32];
    getrandom::fill(&mut bytes).ok()?;
    Some(URL_SAFE_NO_PAD.encode(bytes))
}

#[must_use]
pub fn hash_secret(secret: &str) -> SecretHash {
    Sha256::digest(secret).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn csrf_tokens_and_notices_work_at_any_node_but_only_in_their_session() {
        let at_new_node = |token| {
            SessionStore::default().session(UserIdentity::of_certificate(None, None), token, None)
        };
        let [here, there, other] = ["1.a", "1.a", "2.b"].map(at_new_node);
        assert!(there.has_csrf_token(&here.csrf_token) && !other.has_csrf_token(&here.csrf_token));
        let sealed = here.seal_notice("Done; Zürich.");
        assert_eq!(there.open_notice(&sealed).as_deref(), Some("Done; Zürich."));
        assert_eq!(other.open_notice(&sealed), None);
    }
}
