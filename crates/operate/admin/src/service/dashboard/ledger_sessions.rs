//! The dashboard's shared sessions, on top of the ledger.
//!
//! Each request of a browser is checked against this node's replica, so it needs no leader, and a
//! revocation takes effect as soon as the node applies it. A token has the number of its entry. If
//! the replica has not reached that entry yet, the node waits briefly (read-your-writes).

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use leasehold_ledger::Ledger;
use leasehold_ledger::command::{Command, CommandOutcome};
use leasehold_ledger::id::{ProcessId, ShortText};
use leasehold_ledger::sign_ins::{SecretHash, SignIn, SignInCommand, SignInLink, SignInRole};
use leasehold_ledger::time::Moment;
use leasehold_node::actors::node_context::NodeContext;
use leasehold_node::retry::retry_during_election;
use leasehold_sessions::{SessionError, SharedAccess, SharedSessions, TokenKey, UserIdentity};
use leasehold_transport::{ClientCertificate, Identity, Role, Transport};
use leasehold_wire::v1;
use tokio::time::{Instant, sleep, timeout};
use tonic::Status;

use super::link_rate::LinkRateLimiter;
use crate::service::orders::{commit_with_retry, wait_until_applied_for};

/// How long a request waits for the replica. That covers the reconnect of a restarted node.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a browser waits for a commit. That covers an election.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(4);
/// The least time between two background commits about one session.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// The ledger's time of day counts as current for this long after a heartbeat.
const CLUSTER_TIME_MAX_AGE_MS: u64 = 5_000;

pub struct LedgerSessions {
    context: NodeContext,
    /// The admin listener's rules for certificates.
    admin_transport: Transport,
    /// This process, if it runs on a restored directory. Its announcement ends the old sessions.
    restored_process: Option<ProcessId>,
    /// The ledger's clock when this process started.
    clock_at_start_ms: u64,
    /// The hashes of sessions that have signed out here, but may still be in the replica.
    signed_out: Arc<Mutex<BTreeSet<SecretHash>>>,
    /// When the recent background commits began, by the number of their session.
    proposed_at: Mutex<BTreeMap<u64, Instant>>,
    link_rate: Mutex<LinkRateLimiter>,
}

#[tonic::async_trait]
impl SharedSessions for LedgerSessions {
    fn cluster_id(&self) -> Option<String> {
        self.read(|ledger| Some(ledger.bootstrap_config()?.cluster.to_string()))
    }

    async fn find_link(&self, link: TokenKey) -> Result<SharedAccess, SessionError> {
        self.catch_up(|ledger| ledger.last_sign_in_number() >= link.number).await?;
        let entry = self.entry(link.number);
        let unused = entry.filter(|entry| entry.link.hash == link.hash && entry.session.is_none());
        unused.and_then(|entry| self.access(link.number, &entry)).ok_or(SessionError::InvalidLink)
    }

    async fn use_link(
        &self,
        link: TokenKey,
        session: SecretHash,
        address: IpAddr,
    ) -> Result<SharedAccess, SessionError> {
        let access = match self.find_link(link).await {
            Ok(access) => access,
            Err(error) => {
                // An earlier attempt of this browser may have been committed.
                let own = self.session_entry(TokenKey { hash: session, ..link });
                return own.and_then(|entry| self.access(link.number, &entry)).ok_or(error);
            }
        };
        let address = ShortText::from_text_lossy(&address.to_string());
        let command =
            SignInCommand::UseLink { number: link.number, link: link.hash, session, address };
        let outcome = commit_idempotent(&self.context, command).await;
        let is_used = outcome.ok_or(SessionError::NoLeader)? == CommandOutcome::Done;
        if is_used { Ok(access) } else { Err(SessionError::InvalidLink) }
    }

    async fn find_session(&self, session: TokenKey) -> Result<SharedAccess, SessionError> {
        let number = session.number;
        self.catch_up(|ledger| {
            let is_still_link = ledger.sign_in(number).is_some_and(|entry| entry.session.is_none());
            ledger.last_sign_in_number() >= number && !is_still_link
        })
        .await?;
        let entry = self.session_entry(session).ok_or(SessionError::Ended)?;
        let access = self.access(number, &entry).ok_or(SessionError::Ended)?;
        if entry.is_use_record_due(self.read(Ledger::clock_ms)) {
            self.propose_in_background(number, SignInCommand::RecordUse { number });
        }
        Ok(access)
    }

    async fn sign_out(&self, session: TokenKey) -> bool {
        if self.session_entry(session).is_none() {
            return true;
        }
        let TokenKey { number, hash } = session;
        lock(&self.signed_out).insert(hash);
        let signed_out = Arc::clone(&self.signed_out);
        let context = self.context.clone();
        let has_ended = move |ledger: &Ledger| ledger.sign_in(number).is_none();
        // The task outlives the request, and retries until there is a leader.
        let task = tokio::spawn(async move {
            while !context.consensus.read(|replica| has_ended(&replica.ledger)) {
                if commit_idempotent(&context, SignInCommand::Revoke { number }).await.is_none() {
                    sleep(RETRY_INTERVAL).await;
                } else {
                    wait_until_applied_for(&context.consensus, RETRY_INTERVAL, has_ended).await;
                }
            }
            lock(&signed_out).remove(&hash);
        });
        self.has_leader().await && timeout(COMMIT_TIMEOUT, task).await.is_ok()
    }
}

impl LedgerSessions {
    #[must_use]
    pub fn new(
        context: NodeContext,
        admin_transport: Transport,
        restored_process: Option<ProcessId>,
    ) -> Arc<Self> {
        Arc::new(Self {
            clock_at_start_ms: context.consensus.read(|replica| replica.ledger.clock_ms()),
            context,
            admin_transport,
            restored_process,
            signed_out: Arc::default(),
            proposed_at: Mutex::default(),
            link_rate: Mutex::default(),
        })
    }

    /// Counts a request for a personal link, and returns whether it is within the rate limit.
    pub(super) fn admit(&self, link: &SignInLink) -> bool {
        lock(&self.link_rate).admit(link.name.to_string(), link.role, Instant::now())
    }

    /// Stores a link. Returns its number, and the lifetime in ms that the ledger has given it.
    pub(super) async fn create(&self, link: SignInLink) -> Result<(u64, u64), Status> {
        // The announcement would end the new link, too.
        self.wait_until(|ledger| !self.is_restore_pending(ledger)).await;
        let SignInLink { hash, created_ms, .. } = link;
        self.commit(SignInCommand::CreateLink(Box::new(link))).await?;
        let find = |ledger: &Ledger| {
            let (number, entry) = ledger.sign_ins().find(|(_, entry)| entry.link.hash == hash)?;
            Some((number, ms_between(created_ms, entry.link.session_ends_ms)))
        };
        self.wait_until(|ledger| find(ledger).is_some()).await;
        self.read(find).ok_or_else(|| {
            Status::unavailable("this node has not received the new link in time: try another node")
        })
    }

    /// Returns `false` if the link or session has ended already.
    pub(super) async fn revoke(&self, number: u64) -> Result<bool, Status> {
        let caught_up = self.catch_up(|ledger| ledger.last_sign_in_number() >= number).await;
        if self.read(|ledger| ledger.sign_in(number).is_none()) {
            if self.read(|ledger| (1..=ledger.last_sign_in_number()).contains(&number)) {
                return Ok(false);
            }
            let doubt = if caught_up.is_ok() { "" } else { ", but it can't reach a leader" };
            let message = format!("this node knows no link or session {number}{doubt}");
            return Err(Status::not_found(message));
        }
        self.commit(SignInCommand::Revoke { number }).await?;
        self.wait_until(|ledger| ledger.sign_in(number).is_none()).await;
        Ok(true)
    }

    pub(super) fn list(&self) -> Vec<v1::DashboardSession> {
        let now_ms = self.now_ms();
        let clock_ms = self.read(Ledger::clock_ms);
        let entries: Vec<(u64, SignIn)> = self.read(|ledger| {
            ledger.sign_ins().map(|(number, entry)| (number, entry.clone())).collect()
        });
        let live = entries.iter().filter(|(number, entry)| {
            now_ms < entry.ends_ms() && !self.end_if_certificate_revoked(*number, &entry.link)
        });
        live.map(|(number, entry)| to_wire(*number, entry, now_ms, clock_ms)).collect()
    }

    pub(super) async fn has_leader(&self) -> bool {
        self.context.leader().await.is_some()
    }

    /// The cluster's time of day, so that one node's wrong clock signs no browser out. That time
    /// stops without a leader, and then this node's clock takes over.
    pub(super) fn now_ms(&self) -> i64 {
        let (steady_ms, own_wall_ms) = self.context.clock.reading();
        self.context.consensus.read(|replica| {
            let wall_ms = replica.ledger.wall_ms();
            let age_ms = Moment(steady_ms).since(replica.applied_times.clock_advanced_at());
            let has_advanced = replica.ledger.clock_ms() > self.clock_at_start_ms;
            if has_advanced && age_ms <= CLUSTER_TIME_MAX_AGE_MS {
                wall_ms.saturating_add_unsigned(age_ms)
            } else {
                wall_ms.max(own_wall_ms)
            }
        })
    }

    /// Waits until the replica can judge a token. If it still can't although a leader is in contact,
    /// the token is not from this cluster, and the caller's lookup rejects it.
    async fn catch_up(&self, is_known: impl Fn(&Ledger) -> bool) -> Result<(), SessionError> {
        self.wait_until(&is_known).await;
        if self.read(&is_known) || self.has_leader().await {
            return Ok(());
        }
        Err(SessionError::NodeIsBehind)
    }

    /// A link or session that has not ended.
    fn entry(&self, number: u64) -> Option<SignIn> {
        let now_ms = self.now_ms();
        self.read(|ledger| {
            let entry = ledger.sign_in(number)?;
            (now_ms < entry.ends_ms() && !self.is_restore_pending(ledger)).then(|| entry.clone())
        })
    }

    fn session_entry(&self, key: TokenKey) -> Option<SignIn> {
        if lock(&self.signed_out).contains(&key.hash) {
            return None;
        }
        let entry = self.entry(key.number)?;
        (entry.session.as_ref()?.hash == key.hash).then_some(entry)
    }

    fn is_restore_pending(&self, ledger: &Ledger) -> bool {
        let announced = ledger.node(self.context.node).and_then(|node| node.announced.as_ref());
        let announced_process = announced.map(|announcement| announcement.process);
        self.restored_process.is_some() && self.restored_process != announced_process
    }

    /// `None` if the certificate behind an entry gives no rights at this node. An invitation
    /// outlives its inviter's certificate, unless that is revoked or its CA is removed.
    fn access(&self, number: u64, SignIn { link, .. }: &SignIn) -> Option<SharedAccess> {
        if self.end_if_certificate_revoked(number, link) {
            return None;
        }
        let name = link.name.to_string();
        let role = to_role(link.role);
        let is_plain_text = matches!(self.admin_transport, Transport::PlainText);
        let user = if let Some(inviter) = &link.inviter {
            if self.certificate(link).is_some_and(|certificate| !certificate.has_trusted_issuer()) {
                return None;
            }
            UserIdentity::of_invitation(number, &name, role, &inviter.name.to_string())
        } else if link.chain.is_empty() && role == Role::Admin && is_plain_text {
            UserIdentity::of_certificate(None, None)
        } else {
            let certificate = self.certificate(link).filter(ClientCertificate::is_accepted)?;
            let identity = Arc::new(Identity::new(role, &name));
            UserIdentity::of_certificate(Some(identity), Some(certificate))
        };
        Some(SharedAccess { user, remaining_ms: ms_between(self.now_ms(), link.session_ends_ms) })
    }

    /// Ends the entry at all nodes and for good, because CAs drop expired certificates from their
    /// revocation lists. Returns whether the certificate is revoked.
    fn end_if_certificate_revoked(&self, number: u64, link: &SignInLink) -> bool {
        let is_revoked = self.certificate(link).is_some_and(|certificate| certificate.is_revoked());
        if is_revoked {
            self.propose_in_background(number, SignInCommand::Revoke { number });
        }
        is_revoked
    }

    /// `None` if the link has no certificate, or this node has no CA to check it with.
    fn certificate(&self, link: &SignInLink) -> Option<ClientCertificate> {
        let Transport::Tls(tls) = &self.admin_transport else { return None };
        (!link.chain.is_empty()).then(|| ClientCertificate::from_chain(tls, &link.chain))
    }

    /// Makes one attempt. If that fails, a later request of the session causes the next.
    fn propose_in_background(&self, number: u64, command: SignInCommand) {
        let mut proposed_at = lock(&self.proposed_at);
        let now = Instant::now();
        proposed_at.retain(|_, at| now.duration_since(*at) < RETRY_INTERVAL);
        proposed_at.entry(number).or_insert_with(|| {
            let context = self.context.clone();
            let propose = async move { context.propose(vec![Command::SignIn(command)]).await };
            tokio::spawn(timeout(RETRY_INTERVAL, propose));
            now
        });
    }

    async fn commit(&self, command: SignInCommand) -> Result<(), Status> {
        let outcome = commit_with_retry(&self.context, Command::SignIn(command)).await?;
        outcome.map(drop).map_err(|refusal| self.context.refusal_status(&refusal))
    }

    async fn wait_until(&self, condition: impl Fn(&Ledger) -> bool) {
        wait_until_applied_for(&self.context.consensus, CATCH_UP_TIMEOUT, condition).await;
    }

    fn read<T>(&self, reader: impl FnOnce(&Ledger) -> T) -> T {
        self.context.consensus.read(|replica| reader(&replica.ledger))
    }
}

/// Retries even if an attempt may have been executed. `None` if no attempt was confirmed.
async fn commit_idempotent(
    context: &NodeContext,
    command: SignInCommand,
) -> Option<CommandOutcome> {
    let propose = || async {
        context.require_answering_leader().await?;
        context.propose(vec![Command::SignIn(command.clone())]).await
    };
    retry_during_election(COMMIT_TIMEOUT, |_| true, propose).await.ok()?.pop()
}

fn to_wire(number: u64, entry: &SignIn, now_ms: i64, clock_ms: u64) -> v1::DashboardSession {
    let link = &entry.link;
    let session = entry.session.as_ref();
    let began_ms = session.map_or(link.created_ms, |session| session.began_ms.max(link.created_ms));
    let inviter = link.inviter.as_ref();
    v1::DashboardSession {
        number,
        who: link.name.to_string(),
        role: to_role(link.role).as_str().to_owned(),
        address: session.map(|session| session.address.to_string()).unwrap_or_default(),
        began_ms_ago: ms_between(began_ms, now_ms),
        used_ms_ago: entry.idle_ms(clock_ms),
        invited_by: inviter.map(|inviter| inviter.name.to_string()).unwrap_or_default(),
        is_unused_link: session.is_none(),
        ends_in_ms: ms_between(now_ms, entry.ends_ms()),
        is_shared: true,
    }
}

fn to_role(role: SignInRole) -> Role {
    match role {
        SignInRole::Viewer => Role::Viewer,
        SignInRole::Operator => Role::Operator,
        SignInRole::Admin => Role::Admin,
    }
}

fn ms_between(earlier_ms: i64, later_ms: i64) -> u64 {
    u64::try_from(later_ms.saturating_sub(earlier_ms)).unwrap_or(0)
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
