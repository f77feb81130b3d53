//! The journal actor: a durable outbox for the license usage that the vendor bills.
//!
//! It polls the grantor (the actor that grants licenses) for new usage counts, and saves them to a
//! [`Journal`] on disk. The journal also stores the usage reports that engines (the licensed
//! programs) send directly. Periodically the actor seals the counts into a numbered *segment* and
//! proposes that to the ledger, which *aggregates* it: it adds each segment to the cluster's totals
//! exactly once.
//!
//! If the journal can't be saved, it stays in memory, and the actor retries. Only saved segments
//! are sent to the ledger. Neither granting nor Raft ever waits for this actor. If this actor
//! fails, the process ends, because the usage in flight would otherwise be lost or counted twice.

use std::time::Duration;

use leasehold_actor::{AskError, BoxError, CancellationToken, Inbox, Mailbox, ReplyTo, mailbox};
use leasehold_ledger::Replica;
use leasehold_ledger::command::{Command, CommandOutcome, CommandRefusal, MemberChange};
use leasehold_ledger::id::CheckoutId;
use leasehold_ledger::usage::journal::{
    AddReportOutcome, DroppedSegments, Journal, JournalChange, REPORTS_PER_SPOOLED_BATCH,
};
use leasehold_ledger::usage::{EngineReport, UsageCounter, UsageCounts};
use leasehold_storage::{StorageError, StoredJournal, UsageStore};
use leasehold_types::limits::REPORTS_PER_COMMAND_MAX;
use metrics::{counter, gauge};
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::Instant;

use crate::actors::node_context::NodeContext;
use crate::spool;

/// How often the counts are saved. A process that is killed loses what it has counted since then.
const SAVE_INTERVAL: Duration = Duration::from_millis(200);
/// How often usage is sent to the ledger. Each aggregation takes a Raft log entry, so the interval
/// is long on purpose.
const AGGREGATE_INTERVAL: Duration = Duration::from_secs(10);
/// After a segment with more features than this, [`AGGREGATE_INTERVAL`] is extended in proportion.
/// With a thousand features, the node writes about one log entry a minute.
const FEATURES_PER_INTERVAL: usize = 200;
/// The pause before the next attempt, if the result of an aggregation is not known.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Room for the engine reports that arrive while the actor saves earlier ones.
const MAILBOX_CAPACITY: usize = 1_024;
/// How long callers wait: the time for an answer of the grantor, and a write to the disk.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Debug)]
enum JournalRequest {
    Snapshot { reply: ReplyTo<Journal> },
    ReadBatch { index: usize, reply: ReplyTo<Option<Journal>> },
    Flush { reply: ReplyTo<()> },
    StoreReport { report: EngineReport, has_more: bool, reply: ReplyTo<Option<usize>> },
}

#[derive(Clone, Debug)]
pub struct JournalHandle(Mailbox<JournalRequest>);

impl JournalHandle {
    /// Part 0 is the journal, with the grantor's newest counts. Parts from 1 on are the batches in its
    /// spool. `None`: the actor did not answer in time, or can't read such a part.
    pub async fn snapshot(&self, part: u64) -> Option<Journal> {
        if let Some(index) = usize::try_from(part).ok()?.checked_sub(1) {
            let request = |reply| JournalRequest::ReadBatch { index, reply };
            return self.0.ask(REQUEST_TIMEOUT, request).await.ok()?;
        }
        self.0.ask(REQUEST_TIMEOUT, |reply| JournalRequest::Snapshot { reply }).await.ok()
    }

    /// Stores an engine's report for the ledger. Waits until it is on disk, and returns the number of queued reports.
    /// `None`: the queue is full. If the engine `has_more`, its next report waits for this answer.
    ///
    /// # Errors
    /// Overloaded, stopped, or the report could not be saved in time.
    pub async fn store_report(
        &self,
        report: EngineReport,
        has_more: bool,
    ) -> Result<Option<usize>, AskError> {
        self.0
            .ask(REQUEST_TIMEOUT, |reply| JournalRequest::StoreReport { report, has_more, reply })
            .await
    }

    /// Sends all counted usage to the ledger now, and waits briefly until it is in the totals.
    pub async fn flush(&self) {
        // Usage that could not be added in time stays on disk, and is added later.
        let _ = self.0.ask(REQUEST_TIMEOUT, |reply| JournalRequest::Flush { reply }).await;
    }
}

pub struct JournalInbox(Inbox<JournalRequest>);

#[must_use]
pub fn journal_mailbox() -> (JournalHandle, JournalInbox) {
    let (mailbox, inbox) = mailbox("journal", MAILBOX_CAPACITY);
    (JournalHandle(mailbox), JournalInbox(inbox))
}

pub struct JournalTask {
    inbox: Inbox<JournalRequest>,
    context: NodeContext,
    /// `None` while a disk operation runs.
    store: Option<UsageStore>,
    /// `None` until there is something to keep.
    journal: Option<Journal>,
    file: JournalFile,
    /// The last attempt to save the journal has failed.
    has_save_failed: bool,
    /// A report was saved at once since the last tick.
    has_saved_early: bool,
    /// When to use the spool again after a failure.
    spool_retry_at: Option<Instant>,
    /// The proposal in flight. There is at most one, and the oldest usage goes first.
    aggregations: JoinSet<AggregationResult>,
    next_aggregation_at: Instant,
    /// The pause between the last aggregation and the next.
    aggregation_interval: Duration,
    /// Since when this node has had usage that is missing from the totals.
    unaggregated_since: Option<Instant>,
    /// Callers that wait until all usage is in the totals.
    flush_waiters: Vec<ReplyTo<()>>,
    /// Engines whose reports are in the journal, and not on disk yet.
    report_waiters: Vec<ReplyTo<Option<usize>>>,
}

#[derive(Debug, PartialEq, Eq)]
enum JournalFile {
    /// With these changes appended, it has everything that the journal in memory has.
    Lacks(Vec<u8>),
    /// It has to be replaced.
    Outdated,
    /// It is unreadable or belongs to another node, and has to be set aside.
    Damaged,
}

impl JournalFile {
    const CURRENT: Self = Self::Lacks(Vec::new());

    fn note(&mut self, change: &JournalChange) {
        if let Self::Lacks(changes) = self {
            change.append_to(changes);
        }
    }

    fn outdate(&mut self) {
        if *self != Self::Damaged {
            *self = Self::Outdated;
        }
    }
}

/// What was sent to the ledger, and the outcome of each part. `None`: the outcomes are not known.
struct AggregationResult {
    segment: Option<u64>,
    reports: Vec<EngineReport>,
    outcomes: Option<Vec<CommandOutcome>>,
}

impl JournalTask {
    #[must_use]
    pub fn new(JournalInbox(inbox): JournalInbox, context: NodeContext, store: UsageStore) -> Self {
        Self {
            inbox,
            context,
            store: Some(store),
            journal: None,
            file: JournalFile::CURRENT,
            has_save_failed: false,
            has_saved_early: false,
            spool_retry_at: None,
            aggregations: JoinSet::new(),
            next_aggregation_at: Instant::now(),
            aggregation_interval: AGGREGATE_INTERVAL,
            unaggregated_since: None,
            flush_waiters: Vec::new(),
            report_waiters: Vec::new(),
        }
    }

    /// # Errors
    /// A background task of this actor panicked.
    pub async fn run(mut self, stop: CancellationToken) -> Result<(), BoxError> {
        // Loading may take long, but the grantor grants and counts meanwhile.
        tokio::select! {
            biased;
            () = stop.cancelled() => return Ok(()),
            loaded = self.load() => loaded?,
        }
        let mut ticks = tokio::time::interval(SAVE_INTERVAL);
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                biased;
                () = stop.cancelled() => {
                    // Engines may have reported usage after `flush` was called. That usage is
                    // saved, too.
                    self.save_new_counts().await?;
                    return Ok(());
                }
                Some(result) = self.aggregations.join_next() => self.on_aggregation_result(result?),
                Some(request) = self.inbox.next() => self.handle(request).await?,
                _ = ticks.tick() => {
                    self.has_saved_early = false;
                    self.save_new_counts().await?;
                }
            }
            self.rebalance_spool().await?;
            self.aggregate_if_due().await?;
            self.notify_flush_waiters();
            self.publish_metrics();
        }
    }

    /// Loads the journal that an earlier process has left.
    async fn load(&mut self) -> Result<(), BoxError> {
        let checked_in = self.with_store(|store| store.checked_in()).await?;
        self.context.grantor.restore_checked_in(checked_in.into_iter().map(CheckoutId).collect());
        // The journal on disk may be missing, or may not know the newest batch.
        let batches = self.with_store(|store| store.spool().list()).await?;
        if !batches.is_ok_and(|batches| batches.is_empty()) {
            self.spool_retry_at = Some(Instant::now());
        }
        let read = |store: &mut UsageStore| match store.load() {
            StoredJournal::Empty => None,
            StoredJournal::Value(bytes) => Some(Journal::from_bytes(&bytes)),
            StoredJournal::Damaged => Some(None),
        };
        let Some(journal_on_disk) = self.with_store(read).await? else { return Ok(()) };
        let journal_on_disk = journal_on_disk.filter(|journal| journal.node() == self.context.node);
        // Sealing the previous process's last segment changes the journal, so it has to be saved
        // again.
        self.journal = journal_on_disk.map(Journal::with_open_segment_sealed);
        self.file =
            if self.journal.is_some() { JournalFile::Outdated } else { JournalFile::Damaged };
        Ok(())
    }

    async fn handle(&mut self, request: JournalRequest) -> Result<(), BoxError> {
        match request {
            JournalRequest::StoreReport { report, has_more, reply } => {
                match self.journal().add_report(report.clone()) {
                    AddReportOutcome::Added => {
                        record_usage_metrics(&report.counted);
                        self.file.note(&JournalChange::Report(report));
                    }
                    AddReportOutcome::Duplicate => {}
                    AddReportOutcome::QueueFull => {
                        reply.send(None);
                        return Ok(());
                    }
                }
                if self.journal().has_full_tenant_batch() {
                    self.next_aggregation_at =
                        self.next_aggregation_at.min(Instant::now() + RETRY_DELAY);
                }
                self.report_waiters.push(reply);
                // Otherwise the next tick saves all reports that have arrived since the last one.
                let has_saved_early = std::mem::replace(&mut self.has_saved_early, true);
                if (has_more || !has_saved_early) && !self.has_save_failed {
                    self.save().await?;
                }
            }
            JournalRequest::Snapshot { reply } => {
                self.save_new_counts().await?;
                reply.send(self.journal().clone());
            }
            JournalRequest::ReadBatch { index, reply } => {
                let read = move |store: &mut UsageStore| {
                    let number = *store.spool().list().ok()?.get(index)?;
                    spool::read_batch(&store.spool(), number).ok()?
                };
                reply.send(self.with_store(read).await?);
            }
            JournalRequest::Flush { reply } => {
                self.save_new_counts().await?;
                self.next_aggregation_at = Instant::now();
                self.flush_waiters.push(reply);
            }
        }
        Ok(())
    }

    /// The journal. If there is none yet, a new one continues after the last segment that the
    /// ledger has from this node.
    fn journal(&mut self) -> &mut Journal {
        let context = &self.context;
        self.journal.get_or_insert_with(|| {
            let last_segment =
                |replica: &Replica| replica.ledger.usage().last_segment_number(context.node);
            Journal::new(context.node, context.consensus.read(last_segment))
        })
    }

    /// Takes the new counts from the grantor, and saves them. If that fails, they stay in memory
    /// for the next attempt.
    async fn save_new_counts(&mut self) -> Result<(), BoxError> {
        let (usage, checked_in) = self.context.grantor.take_usage().await.unwrap_or_default();
        if !checked_in.is_empty() {
            // Store which checkouts (grants of licenses) have ended. Without these ids, a restarted
            // node could not tell a late renewal of an ended checkout from a valid renewal.
            let ids: Vec<[u8; 16]> = checked_in.into_iter().map(|id| id.0).collect();
            let _ = self.with_store(move |store| store.record_checked_in(&ids)).await?;
        }
        if !usage.counted.is_empty() {
            record_usage_metrics(&usage.counted);
            // The series identifies the totals that the counts belong to: after a restore, for
            // example, new totals begin.
            let series =
                self.context.consensus.read(|replica| replica.ledger.usage().totals.series);
            let day = self.context.calendar.today();
            self.change(JournalChange::Usage { series, day, usage });
        }
        self.save().await
    }

    fn change(&mut self, change: JournalChange) {
        self.file.note(&change);
        self.journal().apply(change);
    }

    /// Writes the journal to disk if it has changed, and then acknowledges the engine reports in
    /// it.
    async fn save(&mut self) -> Result<(), BoxError> {
        if self.file == JournalFile::Damaged {
            self.set_aside_damaged().await?;
        }
        let Some(journal) = &self.journal else { return Ok(()) };
        let can_extend = self.store.as_ref().is_some_and(UsageStore::can_extend);
        let saved = match &self.file {
            JournalFile::Damaged => return Ok(()),
            JournalFile::Lacks(changes) if changes.is_empty() => Ok(()),
            JournalFile::Lacks(changes) if can_extend => {
                let changes = changes.clone();
                self.with_store(move |store| store.extend(&changes)).await?
            }
            JournalFile::Lacks(_) | JournalFile::Outdated => {
                let bytes = journal.to_bytes();
                self.with_store(move |store| store.save(&bytes)).await?
            }
        };
        if saved.is_ok() {
            self.file = JournalFile::CURRENT;
            let journal = self.journal();
            let waiting =
                journal.report_backlog() + journal.spooled_batches * REPORTS_PER_SPOOLED_BATCH;
            self.report_waiters.drain(..).for_each(|reply| reply.send(Some(waiting)));
        } else {
            self.file = JournalFile::Outdated;
            self.report_waiters.retain(|reply| !reply.is_abandoned());
        }
        self.log_save_result(saved.err());
        Ok(())
    }

    /// Moves a batch of reports to the spool or back, if that is due.
    async fn rebalance_spool(&mut self) -> Result<(), BoxError> {
        let is_due = match self.spool_retry_at {
            Some(retry_at) => retry_at <= Instant::now(),
            None => self.journal.as_ref().is_some_and(spool::is_unbalanced),
        };
        if !is_due || self.file == JournalFile::Damaged {
            return Ok(());
        }
        let mut journal = self.journal().clone();
        let work = move |store: &mut UsageStore| (spool::rebalance(&mut journal, store), journal);
        let (result, journal) = self.with_store(work).await?;
        self.journal = Some(journal);
        self.file.outdate();
        self.spool_retry_at = None;
        match result {
            Ok(None) => {}
            Ok(Some(path)) => {
                tracing::error!(path = %path.display(), "a file of usage reports is damaged: the node has renamed it");
                self.record_event(MemberChange::JournalSetAside);
            }
            Err(error) => {
                tracing::error!(%error, "this node can't move waiting usage reports: check the disk");
                self.spool_retry_at = Some(Instant::now() + AGGREGATE_INTERVAL);
            }
        }
        Ok(())
    }

    /// Renames the file of a damaged journal, so that the new journal does not overwrite it.
    async fn set_aside_damaged(&mut self) -> Result<(), BoxError> {
        match self.with_store(UsageStore::quarantine).await? {
            Ok(path) => {
                tracing::error!(
                    path = %path.display(),
                    "the usage journal of this node is damaged: the node has renamed it, and begins a new one"
                );
                self.file = JournalFile::Outdated;
                self.record_event(MemberChange::JournalSetAside);
            }
            Err(error) => self.log_save_result(Some(error)),
        }
        Ok(())
    }

    /// Runs a disk operation on a thread that may block.
    async fn with_store<T: Send + 'static>(
        &mut self,
        work: impl FnOnce(&mut UsageStore) -> T + Send + 'static,
    ) -> Result<T, BoxError> {
        let mut store = self.store.take().ok_or("the journal's disk is in use")?;
        let (store, result) = spawn_blocking(move || {
            let result = work(&mut store);
            (store, result)
        })
        .await?;
        self.store = Some(store);
        Ok(result)
    }

    /// Logs when saving begins to fail, and when it works again.
    fn log_save_result(&mut self, error: Option<StorageError>) {
        let has_failed = error.is_some();
        if std::mem::replace(&mut self.has_save_failed, has_failed) == has_failed {
            return;
        }
        match error {
            Some(error) => tracing::error!(
                %error,
                "this node can't save the usage that it has counted, and loses it if the process ends: \
                 check the disk"
            ),
            None => tracing::info!("this node can save the counted usage again"),
        }
    }

    /// Proposes the oldest sealed segment and the oldest engine reports to the ledger, if that is
    /// due.
    async fn aggregate_if_due(&mut self) -> Result<(), BoxError> {
        let is_due = self.next_aggregation_at <= Instant::now() && self.aggregations.is_empty();
        if !is_due {
            return Ok(());
        }
        let Some(journal) = &mut self.journal else { return Ok(()) };
        if journal.seal() {
            self.file.note(&JournalChange::Sealed);
        }
        self.save().await?;
        // Only what is on disk may be sent.
        if self.file != JournalFile::CURRENT {
            return Ok(());
        }
        let Some(journal) = &self.journal else { return Ok(()) };
        let reports = journal.oldest_reports();
        let segment = journal.oldest_sealed().cloned();
        // Larger segments are sent less often: with 1,000 features, the interval is 50 s, not 10 s.
        let features = segment.as_ref().map_or(0, |segment| segment.counted.feature_count());
        let intervals = features.div_ceil(FEATURES_PER_INTERVAL).max(1);
        self.aggregation_interval = AGGREGATE_INTERVAL * u32::try_from(intervals).unwrap_or(1);
        let node = self.context.node;
        let number = segment.as_ref().map(|segment| segment.number);
        let aggregate = segment.map(|segment| Command::AggregateUsage { node, segment });
        let count_reports =
            (!reports.is_empty()).then(|| Command::CountReports { node, reports: reports.clone() });
        let commands: Vec<Command> = aggregate.into_iter().chain(count_reports).collect();
        if commands.is_empty() {
            self.next_aggregation_at = Instant::now() + AGGREGATE_INTERVAL;
            return Ok(());
        }
        let context = self.context.clone();
        self.aggregations.spawn(async move {
            let outcomes = context.propose(commands).await.ok();
            AggregationResult { segment: number, reports, outcomes }
        });
        Ok(())
    }

    /// Removes from the journal what the ledger has accepted, and schedules the next aggregation.
    fn on_aggregation_result(
        &mut self,
        AggregationResult { segment, reports, outcomes }: AggregationResult,
    ) {
        // The outcomes are in the order of the commands: the segment's, then the reports'.
        let mut outcomes = outcomes.into_iter().flatten();
        let is_aggregated =
            segment.is_none_or(|number| self.on_segment_outcome(number, outcomes.next()));
        let are_counted = reports.is_empty() || outcomes.next() == Some(CommandOutcome::Done);
        if are_counted && !reports.is_empty() {
            self.change(JournalChange::ReportsCounted(
                reports.iter().map(EngineReport::id).collect(),
            ));
        }
        let journal = self.journal();
        let is_empty = journal.oldest_sealed().is_none()
            && journal.reports().next().is_none()
            && journal.spooled_batches == 0;
        let has_more = journal.oldest_sealed().is_some()
            || journal.spooled_batches > 0
            || reports.len() == REPORTS_PER_COMMAND_MAX
            || journal.has_full_tenant_batch();
        if is_empty {
            self.unaggregated_since = None;
        }
        self.flush_waiters.retain(|waiter| !waiter.is_abandoned());
        let is_urgent = has_more || !self.flush_waiters.is_empty();
        let delay = if !is_aggregated || !are_counted {
            // There is no leader, or the ledger does not know this node yet.
            RETRY_DELAY
        } else if is_urgent {
            Duration::ZERO
        } else {
            self.aggregation_interval
        };
        self.next_aggregation_at = Instant::now() + delay;
    }

    /// Handles the ledger's answer to a segment. Returns `false` if the segment has to be sent
    /// again.
    fn on_segment_outcome(&mut self, number: u64, outcome: Option<CommandOutcome>) -> bool {
        match outcome {
            Some(CommandOutcome::Done) => {
                self.change(JournalChange::Aggregated { number });
                true
            }
            Some(CommandOutcome::Refused(CommandRefusal::AlreadyAggregated {
                number: last,
                digest,
            })) => {
                // The ledger already has this segment number. If the digest matches, an earlier
                // attempt succeeded. If not, this journal was restored or copied, and it drops the
                // conflicting segments.
                if let Some(dropped) = self.journal().on_refused(last, digest) {
                    self.report_dropped(dropped);
                }
                self.file.outdate();
                true
            }
            Some(_) | None => false,
        }
    }

    fn report_dropped(&self, dropped: DroppedSegments) {
        let DroppedSegments { first, last } = dropped;
        tracing::error!(
            first,
            last,
            "this node drops a part of its usage, because the cluster's totals have later usage of this \
             node: the data directory was restored to an earlier state, or a copy of it is in use"
        );
        self.record_event(MemberChange::UsageDropped(dropped));
    }

    /// Records a change in the cluster's event log. This node's own log has a line about the
    /// change, too.
    fn record_event(&self, change: MemberChange) {
        let context = self.context.clone();
        tokio::spawn(async move {
            let command = Command::RecordMemberChange { node: context.node, change };
            // A node that has just started needs some seconds to find the leader.
            for _ in 0..MAX_EVENT_ATTEMPTS {
                if matches!(
                    context.propose(vec![command.clone()]).await.as_deref(),
                    Ok([CommandOutcome::Done])
                ) {
                    return;
                }
                tokio::time::sleep(RETRY_DELAY).await;
            }
        });
    }

    /// Answers the callers of [`JournalHandle::flush`] once all usage is in the totals.
    fn notify_flush_waiters(&mut self) {
        if self.aggregations.is_empty() && self.journal.as_ref().is_none_or(Journal::is_empty) {
            self.flush_waiters.drain(..).for_each(|reply| reply.send(()));
        }
    }

    fn publish_metrics(&mut self) {
        let has_backlog = self.journal.as_ref().is_some_and(|journal| !journal.is_empty());
        if has_backlog {
            self.unaggregated_since.get_or_insert_with(Instant::now);
        } else {
            self.unaggregated_since = None;
        }
        let age = self.unaggregated_since.map_or(Duration::ZERO, |since| since.elapsed());
        // In the metric's name, "unfolded" means not yet aggregated.
        gauge!("leasehold_usage_unfolded_seconds").set(age.as_secs_f64());
        gauge!("leasehold_usage_unsaved").set(f64::from(u8::from(self.has_save_failed)));
    }
}

/// How many times an event is proposed before the actor gives up.
const MAX_EVENT_ATTEMPTS: usize = 30;

fn record_usage_metrics(counted: &UsageCounts) {
    for (feature, kind, counts) in counted.rows() {
        let labels = [("feature", feature.to_string()), ("set_kind", kind.to_string())];
        counter!("leasehold_recognitions_total", &labels)
            .increment(counts.get(UsageCounter::Recognitions));
        counter!("leasehold_syntheses_total", &labels)
            .increment(counts.get(UsageCounter::Syntheses));
        counter!("leasehold_cpa_results_total", &labels)
            .increment(counts.get(UsageCounter::CpaResults));
    }
}
