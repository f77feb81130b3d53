//! The session store of the dashboard: one-time sign-in links, and the sessions that they open.
//! Both exist only in the memory of one node.
//!
//! The command `leasehold dashboard` requests a link from the admin API, with the operator's client
//! certificate. The HTTP server trades the link for a session. Links and sessions carry the
//! identity of that certificate, and become invalid once the node would reject it. Only hashes of
//! their secrets are stored, so the timing of a lookup reveals no secret.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use leasehold_proto::v1;
use leasehold_transport::{CertificateHolder, ClientCertificate, Identity, Role};
use sha2::{Digest, Sha256};
use tokio::sync::Semaphore;
use tokio::time::Instant;

/// Long enough to copy a link from a terminal into a browser.
pub const LINK_LIFETIME: Duration = Duration::from_secs(60);
/// A session ends after this time without a request. A visible page keeps its session alive.
const SESSION_IDLE_TIMEOUT: Duration = Duration::from_secs(15 * 60);
/// One shift of work.
const MAX_SESSION_AGE: Duration = Duration::from_secs(8 * 3_600);
/// A user can have this many links, and this many sessions. One more evicts the user's oldest.
const MAX_ENTRIES_PER_USER: usize = 16;
/// Limits the streams of live page updates. Browsers open at most six connections to a host, and
/// each stream occupies one.
const MAX_STREAMS_PER_SESSION: usize = 4;

/// The links and sessions of a node. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct SessionStore(Arc<Mutex<SessionTables>>);

#[derive(Debug, Default)]
struct SessionTables {
    links: BTreeMap<SecretHash, SessionEntry<UserIdentity>>,
    sessions: BTreeMap<SecretHash, SessionEntry<Arc<Session>>>,
    /// How many links and sessions were created. It gives each entry its number.
    entries_created: u64,
}

type SecretHash = [u8; 32];

#[derive(Debug)]
struct SessionEntry<T> {
    value: T,
    number: u64,
    user_name: String,
    created_at: Instant,
    last_used_at: Instant,
}

/// The user who owns a link or a session.
#[derive(Clone, Debug)]
pub(crate) struct UserIdentity {
    /// `None` if the admin port is plain text on loopback, where clients have no certificate.
    pub(crate) identity: Option<Arc<Identity>>,
    pub(crate) certificate: Option<ClientCertificate>,
}

#[derive(Debug)]
pub(crate) struct Session {
    pub(crate) user: UserIdentity,
    /// Each form that changes something contains this secret, so other websites can't forge it.
    pub(crate) csrf_token: String,
    pub(crate) stream_permits: Arc<Semaphore>,
    /// A flash message: the result of the last action, until the next page shows it.
    notice: Mutex<Option<String>>,
    address: IpAddr,
}

impl SessionStore {
    /// Returns the secret of a new link, or `None` if the operating system gave no random bytes.
    #[must_use]
    pub fn create_link(
        &self,
        identity: Option<Arc<Identity>>,
        certificate: Option<ClientCertificate>,
    ) -> Option<String> {
        let user = UserIdentity { identity, certificate };
        let secret = generate_secret()?;
        let mut tables = self.lock_and_prune();
        let entry = tables.new_entry(user.name(), user);
        insert_evicting_oldest(&mut tables.links, &secret, entry);
        Some(secret)
    }

    /// The sessions, the oldest first.
    #[must_use]
    pub fn list(&self) -> Vec<v1::DashboardSession> {
        let ms_since = |at: Instant| u64::try_from(at.elapsed().as_millis()).unwrap_or(u64::MAX);
        let tables = self.lock_and_prune();
        let sessions = tables.sessions.values().map(|entry| v1::DashboardSession {
            number: entry.number,
            who: entry.user_name.clone(),
            role: entry.value.user.role().as_str().to_owned(),
            address: entry.value.address.to_string(),
            began_ms_ago: ms_since(entry.created_at),
            used_ms_ago: ms_since(entry.last_used_at),
        });
        let mut sessions: Vec<_> = sessions.collect();
        sessions.sort_by_key(|session| session.number);
        sessions
    }

    /// Ends a session. Returns `false` if there is none with this number.
    pub fn end(&self, number: u64) -> bool {
        self.lock_and_prune().sessions.extract_if(.., |_, entry| entry.number == number).count() > 0
    }

    /// Consumes a link. Returns the new session and its secret, or `None` if the link is not valid.
    pub(crate) fn sign_in(&self, link: &str, address: IpAddr) -> Option<(Arc<Session>, String)> {
        let user = self.lock_and_prune().links.remove(&hash(link))?.value;
        if !user.is_accepted() {
            return None;
        }
        let session = Arc::new(Session {
            user,
            csrf_token: generate_secret()?,
            stream_permits: Arc::new(Semaphore::new(MAX_STREAMS_PER_SESSION)),
            notice: Mutex::default(),
            address,
        });
        let secret = generate_secret()?;
        let mut tables = self.lock_and_prune();
        let entry = tables.new_entry(session.user.name(), Arc::clone(&session));
        insert_evicting_oldest(&mut tables.sessions, &secret, entry);
        Some((session, secret))
    }

    /// Finds a session and resets its idle timer. Ends it if its certificate is no longer accepted.
    pub(crate) fn find(&self, secret: &str) -> Option<Arc<Session>> {
        let session = {
            let mut tables = self.lock_and_prune();
            let entry = tables.sessions.get_mut(&hash(secret))?;
            entry.last_used_at = Instant::now();
            Arc::clone(&entry.value)
        };
        if !session.user.is_accepted() {
            self.sign_out(secret);
            return None;
        }
        Some(session)
    }

    pub(crate) fn sign_out(&self, secret: &str) {
        self.lock_and_prune().sessions.remove(&hash(secret));
    }

    /// Locks the tables, and removes the links and sessions that have expired.
    fn lock_and_prune(&self) -> MutexGuard<'_, SessionTables> {
        let mut tables = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        tables.links.retain(|_, link| link.created_at.elapsed() < LINK_LIFETIME);
        tables.sessions.retain(|_, session| {
            session.last_used_at.elapsed() < SESSION_IDLE_TIMEOUT
                && session.created_at.elapsed() < MAX_SESSION_AGE
        });
        tables
    }
}

impl SessionTables {
    fn new_entry<T>(&mut self, user_name: String, value: T) -> SessionEntry<T> {
        self.entries_created += 1;
        SessionEntry {
            value,
            number: self.entries_created,
            user_name,
            created_at: Instant::now(),
            last_used_at: Instant::now(),
        }
    }
}

/// Inserts a link or a session. If its user is at the limit, evicts that user's oldest entry.
fn insert_evicting_oldest<T>(
    entries: &mut BTreeMap<SecretHash, SessionEntry<T>>,
    secret: &str,
    entry: SessionEntry<T>,
) {
    let user_entries = || entries.iter().filter(|(_, other)| other.user_name == entry.user_name);
    let oldest = user_entries().min_by_key(|(_, other)| other.number).map(|(hash, _)| *hash);
    if let Some(oldest) = oldest
        && user_entries().count() >= MAX_ENTRIES_PER_USER
    {
        entries.remove(&oldest);
    }
    entries.insert(hash(secret), entry);
}

impl UserIdentity {
    /// The name in the certificate's URI, or else as the audit trail names the holder. Empty without
    /// a certificate.
    pub(crate) fn name(&self) -> String {
        let name = self.identity.as_ref().and_then(|identity| identity.name.clone());
        name.unwrap_or_else(|| self.holder().name)
    }

    pub(crate) fn holder(&self) -> CertificateHolder {
        self.certificate.as_ref().map(ClientCertificate::holder).unwrap_or_default()
    }

    pub(crate) fn role(&self) -> Role {
        Role::highest_operator_role(self.identity.as_deref()).unwrap_or(Role::Viewer)
    }

    /// Whether the node would still accept the user's certificate.
    fn is_accepted(&self) -> bool {
        self.certificate.as_ref().is_none_or(ClientCertificate::is_accepted)
    }
}

impl Session {
    pub(crate) fn has_csrf_token(&self, token: &str) -> bool {
        // Compares hashes, so that the timing reveals nothing about the token.
        hash(token) == hash(&self.csrf_token)
    }

    /// Sets the flash message for the next page, and returns the previous one.
    pub(crate) fn replace_notice(&self, notice: Option<String>) -> Option<String> {
        std::mem::replace(&mut self.notice.lock().unwrap_or_else(PoisonError::into_inner), notice)
    }
}

fn generate_secret() -> Option<String> {
    let mut bytes = [0; 32];
    getrandom::fill(&mut bytes).ok()?;
    Some(URL_SAFE_NO_PAD.encode(bytes))
}

fn hash(secret: &str) -> SecretHash {
    Sha256::digest(secret).into()
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    const LOCALHOST: IpAddr = IpAddr::V4(std::net::Ipv4Addr::LOCALHOST);

    fn link(sessions: &SessionStore, name: &str) -> String {
        let identity = Identity { name: Some(name.to_owned()), ..Identity::default() };
        sessions.create_link(Some(Arc::new(identity)), None).unwrap()
    }

    fn session(sessions: &SessionStore, name: &str) -> String {
        sessions.sign_in(&link(sessions, name), LOCALHOST).unwrap().1
    }

    #[tokio::test(start_paused = true)]
    async fn a_link_works_once_and_for_a_minute_and_is_no_session() {
        let sessions = SessionStore::default();
        let [used, late] = [(); 2].map(|()| link(&sessions, "alice"));
        assert!(sessions.find(&used).is_none());
        assert!(sessions.sign_in(&used, LOCALHOST).is_some());
        assert!(sessions.sign_in(&used, LOCALHOST).is_none());
        advance(LINK_LIFETIME).await;
        assert!(sessions.sign_in(&late, LOCALHOST).is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn a_session_ends_when_it_is_idle_and_after_eight_hours_in_any_case() {
        let sessions = SessionStore::default();
        let [busy, idle] = [(); 2].map(|()| session(&sessions, "alice"));
        for ten_minutes in 1..=48 {
            advance(Duration::from_secs(600)).await;
            assert_eq!(sessions.find(&busy).is_some(), ten_minutes < 48);
            if ten_minutes == 2 {
                assert!(sessions.find(&idle).is_none());
            }
        }
    }

    #[test]
    fn many_sessions_of_one_user_evict_only_that_users_oldest() {
        let sessions = SessionStore::default();
        let bob = session(&sessions, "bob");
        let alice: Vec<String> = (0..100).map(|_| session(&sessions, "alice")).collect();
        assert_eq!(sessions.list().len(), MAX_ENTRIES_PER_USER + 1);
        let is_alive = [&bob, &alice[0], &alice[99]].map(|secret| sessions.find(secret).is_some());
        assert_eq!(is_alive, [true, false, true]);
        assert!(sessions.end(sessions.list()[0].number) && sessions.find(&bob).is_none());
    }
}
