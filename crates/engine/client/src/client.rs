//! The [`Client`] handle, through which an engine (a program that needs licenses) checks out.
//!
//! This is the handle of an actor. Each method sends a message to the mailbox of one background
//! task (`task.rs`), which all clones share, and awaits the reply on a oneshot channel.

use std::fs::DirBuilder;
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use leasehold_clock::Clock;
use leasehold_types::proof::VendorKeys;
use leasehold_wire::v1::CheckoutLine;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use crate::check::ClusterCheck;
use crate::config::{ClientConfig, Deadlines, Endpoint, InvalidConfig, TlsSources};
use crate::connection::{SharedEngineVersion, random_bytes};
use crate::error::{CheckError, CheckoutError, ConnectError, FlushError};
use crate::guard::Guard;
use crate::mailbox::{
    CheckoutTicket, ClientRequest, FlushOutcome, Mailbox, Recipient, ResultSink, mailbox,
};
use crate::nodes::NodeConnections;
use crate::observer::Observer;
use crate::router::Router;
use crate::saved_report::UnconfirmedWork;
use crate::site_check::SiteCheck;
use crate::state::ClientState;
use crate::state_machine::{CheckoutTerms, ClientMachine, MachineTimeouts};
use crate::task::ClientTask;

/// The client of an engine: checks licenses out and keeps them renewed. Cheap to clone.
///
/// A background task does the work. It ends when all clones and guards are gone, and every check-in
/// has completed or timed out.
#[derive(Clone, Debug)]
pub struct Client {
    mailbox: Arc<Mailbox>,
    engine_version: SharedEngineVersion,
}

/// Ten years, so that no deadline overflows.
const LONGEST_WAIT_MS: u64 = 10 * 365 * 86_400_000;

/// Options of a checkout, in addition to its features.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CheckoutOptions {
    /// How long the checkout may wait for units that are in use, 0 to 60000 ms.
    pub wait_ms: u64,
    /// The date on which the engine's software was built, `YYYY-MM-DD`. Licenses whose software
    /// maintenance ended before that date are not granted. `None`: not checked.
    pub build_date: Option<String>,
}

/// How many checkouts the client has in each state. A checkout counts once, however many units it
/// has. `active` and `lapsed` are the states of a [`Guard`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ClientStatus {
    /// Requested, and not granted yet.
    pub asking: usize,
    /// Granted, and still valid.
    pub active: usize,
    /// Expired without a renewal. The client is trying to check out again, unless it was evicted.
    pub lapsed: usize,
    /// Being checked in.
    pub ending: usize,
}

impl Client {
    /// Starts a client with the folder that the operators hand over, for an engine at `site`. For vendor keys or other
    /// settings, begin with [`ClientConfig::from_folder`].
    ///
    /// # Errors
    /// If the folder is no engine's, or has no addresses.
    pub fn open(folder: impl AsRef<Path>, site: &str) -> Result<Self, InvalidConfig> {
        Self::connect(&ClientConfig::from_folder(folder, site)?)
    }

    /// Starts a client. Call this on a tokio runtime. The client connects in the background.
    ///
    /// # Errors
    /// If a setting is wrong or a TLS file can't be used.
    pub fn connect(config: &ClientConfig) -> Result<Self, InvalidConfig> {
        Self::connect_with(config, Clock::default(), None)
    }

    /// Like [`Client::connect`], with the caller's own clock, and an [`Observer`] that gets every
    /// change in the use of licenses.
    ///
    /// # Errors
    /// Like [`Client::connect`].
    pub fn connect_with(
        config: &ClientConfig,
        clock: Clock,
        observer: Option<Arc<dyn Observer>>,
    ) -> Result<Self, InvalidConfig> {
        Self::connect_with_tls(config, None, clock, observer)
    }

    /// Like [`Client::connect_with`], with certificates and keys that may be given as bytes. If
    /// `tls` is given, it replaces `config.security`.
    ///
    /// # Errors
    /// Like [`Client::connect`].
    pub fn connect_with_tls(
        config: &ClientConfig,
        tls: Option<TlsSources>,
        clock: Clock,
        observer: Option<Arc<dyn Observer>>,
    ) -> Result<Self, InvalidConfig> {
        Self::start(config, tls.or_else(|| config.security.tls_sources()), None, clock, observer)
    }

    /// Like [`Client::connect`], but the client uses only nodes that prove that the vendor with
    /// these public keys licenses their cluster. Any other node counts as unreachable. The client
    /// also cuts each granted lifetime to 24 hours, the most that a node can grant.
    ///
    /// # Errors
    /// Like [`Client::connect`], and if `config` asks for plain text.
    pub fn connect_trusting(
        config: &ClientConfig,
        vendor_keys: VendorKeys,
    ) -> Result<Self, ConnectError> {
        Self::connect_trusting_with(config, vendor_keys, None, Clock::default(), None)
    }

    /// Like [`Client::connect_trusting`], with the arguments of [`Client::connect_with_tls`].
    ///
    /// # Errors
    /// Like [`Client::connect_trusting`].
    pub fn connect_trusting_with(
        config: &ClientConfig,
        vendor_keys: VendorKeys,
        tls: Option<TlsSources>,
        clock: Clock,
        observer: Option<Arc<dyn Observer>>,
    ) -> Result<Self, ConnectError> {
        let tls = tls.or_else(|| config.security.tls_sources()).ok_or(ConnectError::PlainText)?;
        Ok(Self::start(config, Some(tls), Some(vendor_keys), clock, observer)?)
    }

    fn start(
        config: &ClientConfig,
        tls: Option<TlsSources>,
        vendor_keys: Option<VendorKeys>,
        clock: Clock,
        observer: Option<Arc<dyn Observer>>,
    ) -> Result<Self, InvalidConfig> {
        config.validate()?;
        let nodes = NodeConnections::new(config, tls, vendor_keys)?;
        let is_own_site = |node: &Endpoint| !config.site.is_empty() && node.site == config.site;
        let is_same_site: Vec<bool> = config.endpoints.iter().map(is_own_site).collect();
        let Deadlines { call_ms, checkout_ms, .. } = config.deadlines;
        let seed = u64::from_be_bytes(random_bytes()?);
        let router = Router::new(&is_same_site, call_ms, seed);
        let first_request_id = u128::from_be_bytes(random_bytes()?);
        let timeouts = MachineTimeouts { call_ms, checkout_ms };
        let machine = ClientMachine::new(timeouts, router, first_request_id);
        let (mailbox, inbox) = mailbox();
        let engine_version = nodes.engine_version();
        tokio::spawn(ClientTask::new(machine, nodes, clock, observer, inbox).run());
        Ok(Self { mailbox: Arc::new(mailbox), engine_version })
    }

    /// Gives the version of the speech engine, which the cluster reports to the vendor. It applies
    /// to all clones of this client. Only the first call has an effect.
    pub fn set_engine_version(&self, major: u16, minor: u16, patch: u16) {
        self.engine_version.get_or_init(|| format!("{major}.{minor}.{patch}"));
    }

    /// Gives the client a folder for the work that no node confirms in a flush, and lets it send what earlier processes
    /// have left there. Engines with the same certificate name may share one.
    ///
    /// # Errors
    /// If the folder can't be created or written.
    pub fn set_state_dir(&self, folder: impl AsRef<Path>) -> Result<(), InvalidConfig> {
        let prepare = |folder: &Path| {
            let folder = std::path::absolute(folder)?;
            if folder.is_file() {
                return Err(std::io::ErrorKind::NotADirectory.into());
            }
            DirBuilder::new().recursive(true).mode(0o700).create(&folder)?;
            rustix::fs::access(&folder, rustix::fs::Access::WRITE_OK)?;
            Ok(folder)
        };
        let folder = prepare(folder.as_ref()).map_err(|error: std::io::Error| {
            InvalidConfig::Folder { folder: folder.as_ref().to_owned(), problem: error.to_string() }
        })?;
        self.mailbox.send(ClientRequest::SetStateDir(folder));
        Ok(())
    }

    /// Asks whether the engine reaches a cluster, and which features it may use there. This takes
    /// no license. Like a checkout, it tries the nodes of the engine's site first, and lasts at
    /// most [`Deadlines::checkout_ms`]. Await it on a tokio runtime.
    ///
    /// # Errors
    /// If no node answered in time, or the nodes grant nothing now.
    pub async fn check(&self) -> Result<ClusterCheck, CheckError> {
        self.check_for_build("").await
    }

    /// Like [`Client::check`], for an engine that checks out with this
    /// [`build_date`](CheckoutOptions::build_date). An empty date is not checked.
    ///
    /// # Errors
    /// Like [`Client::check`].
    pub async fn check_for_build(&self, build_date: &str) -> Result<ClusterCheck, CheckError> {
        let plan = self.mailbox.ask(|reply| ClientRequest::PlanCheck { reply }).await;
        plan.ok_or(CheckError::Stopped)?.run(build_date).await
    }

    /// Asks whether the engine reaches each site of its cluster, as it must when its own site fails. The sites are in
    /// the order of their names. This lasts at most twice [`Deadlines::call_ms`].
    ///
    /// # Errors
    /// If no node answers.
    pub async fn check_sites(&self) -> Result<Vec<SiteCheck>, CheckError> {
        let plan = self.mailbox.ask(|reply| ClientRequest::PlanSiteCheck { reply }).await;
        plan.ok_or(CheckError::Stopped)?.run().await
    }

    /// Checks out all of `features`, or none of them. Each entry is a feature's name and how many
    /// units of it the engine needs. Dropping the future cancels the checkout.
    ///
    /// # Errors
    /// If a node denied the checkout, or no node answered in time.
    pub async fn checkout(&self, features: &[(&str, u64)]) -> Result<Guard, CheckoutError> {
        self.checkout_with(features, CheckoutOptions::default()).await
    }

    /// Like [`Client::checkout`], with options.
    ///
    /// # Errors
    /// Like [`Client::checkout`].
    pub async fn checkout_with(
        &self,
        features: &[(&str, u64)],
        options: CheckoutOptions,
    ) -> Result<Guard, CheckoutError> {
        self.checkout_for("", features, options).await
    }

    /// Like [`Client::checkout_with`], for a call of this tenant, such as `acme`. An empty name, or
    /// one that the operator's policy does not declare, stands for the client's default tenant.
    ///
    /// # Errors
    /// Like [`Client::checkout`]. If the policy is the cause, [`crate::Denial::rule`] says why.
    pub async fn checkout_for(
        &self,
        tenant: &str,
        features: &[(&str, u64)],
        options: CheckoutOptions,
    ) -> Result<Guard, CheckoutError> {
        self.mailbox.checkout(checkout_terms(tenant, features, options)).await
    }

    /// Like [`Client::checkout_for`], if the engine has a fallback, such as the next tier or another voice. Operators
    /// then see a denial as a lack of units, and not as a caller who went without.
    ///
    /// # Errors
    /// Like [`Client::checkout_for`].
    pub async fn checkout_optional(
        &self,
        tenant: &str,
        features: &[(&str, u64)],
        options: CheckoutOptions,
    ) -> Result<Guard, CheckoutError> {
        self.mailbox
            .checkout(CheckoutTerms {
                is_optional: true,
                ..checkout_terms(tenant, features, options)
            })
            .await
    }

    /// For `leasehold run`: like [`Client::checkout_for`], but the wait may have any length, and outlasts
    /// each denial that may pass. All attempts have one request id, so the cluster counts one caller.
    #[doc(hidden)]
    pub async fn wait_for_license(
        &self,
        tenant: &str,
        features: &[(&str, u64)],
        options: CheckoutOptions,
        is_optional: bool,
    ) -> Result<Guard, CheckoutError> {
        let wait_ms = options.wait_ms.min(LONGEST_WAIT_MS);
        let terms = checkout_terms(tenant, features, options);
        self.mailbox
            .checkout(CheckoutTerms { wait_ms, is_patient: true, is_optional, ..terms })
            .await
    }

    /// For `leasehold-embedded`: names the recipient of [`Client::submit`]'s results.
    #[doc(hidden)]
    pub fn set_sink(&self, sink: Arc<dyn ResultSink>) {
        self.mailbox.send(ClientRequest::SetSink(sink));
    }

    /// Like [`Client::checkout_for`], from any thread and without a future. The result goes to the sink.
    #[doc(hidden)]
    pub fn submit(
        &self,
        tenant: &str,
        features: &[(&str, u64)],
        options: CheckoutOptions,
        is_optional: bool,
    ) -> Result<CheckoutTicket, CheckoutError> {
        let terms = CheckoutTerms { is_optional, ..checkout_terms(tenant, features, options) };
        self.mailbox.submit(terms, Recipient::Sink)
    }

    /// Cancels a submitted checkout. The sink may still get its result.
    #[doc(hidden)]
    pub fn cancel(&self, ticket: CheckoutTicket) {
        self.mailbox.send(ClientRequest::Cancel(ticket));
    }

    /// Waits until every earlier check-in was acknowledged, was denied or has timed out, and until
    /// the usage so far is reported. Call this before the engine's process exits. Guards that still exist are
    /// not checked in.
    pub async fn flush(&self) {
        let _ = self.try_flush().await;
    }

    /// Like [`Client::flush`]. Returns `false` if [`Client::flush_within`] would fail.
    #[must_use]
    pub async fn try_flush(&self) -> bool {
        self.flush_within(Duration::MAX).await.is_ok()
    }

    /// Like [`Client::flush`], for at most `limit`. It also ends when no node has acknowledged a report for 30 s.
    ///
    /// # Errors
    /// If a node has rejected some work since the last flush, or no node has confirmed all of it. The client then
    /// saves it in its [`state_dir`](Client::set_state_dir), and keeps trying.
    pub async fn flush_within(&self, limit: Duration) -> Result<(), FlushError> {
        match timeout(limit, self.mailbox.ask(|reply| ClientRequest::Flush { reply })).await {
            Ok(Some(FlushOutcome::Confirmed)) => Ok(()),
            Ok(Some(FlushOutcome::Refused)) => Err(FlushError::Refused),
            Ok(None) => Err(FlushError::Stopped),
            Ok(Some(FlushOutcome::GivenUp)) | Err(_) => {
                Err(FlushError::Unconfirmed { work: self.save_work().await })
            }
        }
    }

    /// Saves the work that no node has confirmed, as a flush does when it fails.
    #[doc(hidden)]
    pub async fn save_work(&self) -> UnconfirmedWork {
        // A task that has ended has saved its work.
        let Some(job) = self.mailbox.ask(|reply| ClientRequest::PlanSave { reply }).await else {
            return UnconfirmedWork::None;
        };
        let saved = spawn_blocking(|| job.run()).await;
        saved.unwrap_or_else(|error| UnconfirmedWork::NotSaved(error.to_string()))
    }

    /// Returns how many licenses are in each state. All counts are zero if the client's task has
    /// ended.
    pub async fn status(&self) -> ClientStatus {
        self.mailbox.ask(|reply| ClientRequest::Status { reply }).await.unwrap_or_default()
    }

    /// The node in use, and the totals of grants, denials and lapses. This asks no node.
    pub async fn state(&self) -> ClientState {
        self.mailbox.ask(|reply| ClientRequest::State { reply }).await.unwrap_or_default()
    }
}

fn checkout_terms(
    tenant: &str,
    features: &[(&str, u64)],
    options: CheckoutOptions,
) -> CheckoutTerms {
    let to_line = |(feature, units): &(&str, u64)| CheckoutLine {
        feature: (*feature).to_owned(),
        units: *units,
    };
    CheckoutTerms {
        lines: features.iter().map(to_line).collect(),
        wait_ms: options.wait_ms,
        build_date: options.build_date.unwrap_or_default(),
        tenant: tenant.to_owned(),
        is_patient: false,
        is_optional: false,
    }
}
