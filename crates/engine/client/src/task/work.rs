//! The task's part in billing: flushes, and the work that goes to the [backlog](crate::backlog).

use tokio::sync::oneshot;

use super::ClientTask;
use crate::backlog::SaveJob;
use crate::mailbox::FlushOutcome;
use crate::saved_report::UnconfirmedWork;
use crate::state_machine::{FLUSH_TIMEOUT_MS, FlushBarrier};

/// How long a flush waits for the work of earlier processes, so that short jobs send it, too.
const EARLIER_WORK_WAIT_MS: u64 = 1_000;

/// A caller of `Client::flush`.
pub(super) struct FlushWaiter {
    barrier: FlushBarrier,
    began_ms: u64,
    reply: oneshot::Sender<FlushOutcome>,
}

impl ClientTask {
    pub(super) fn begin_flush(&mut self, reply: oneshot::Sender<FlushOutcome>) {
        let barrier = self.machine.begin_flush(self.now_ms);
        self.flush_waiters.push(FlushWaiter { barrier, began_ms: self.now_ms, reply });
    }

    /// Replies to each caller whose check-ins and usage reports have ended.
    pub(super) fn complete_flushes(&mut self) {
        if self.flush_waiters.is_empty() {
            return;
        }
        let pin = &self.nodes.dialer.cluster;
        let cluster = pin.used_ids().get(pin.in_use().0).copied();
        let has_backlog = cluster.is_some_and(|cluster| self.backlog.has_work_for(cluster));
        let has_uncounted_usage = self.has_uncounted_usage;
        for mut waiter in std::mem::take(&mut self.flush_waiters) {
            let waited_ms = self.now_ms - waiter.began_ms;
            let awaits_backlog = (has_backlog && waited_ms < FLUSH_TIMEOUT_MS)
                || (self.backlog.is_sending() && waited_ms < EARLIER_WORK_WAIT_MS);
            let outcome = match self.machine.poll_flush(self.now_ms, &mut waiter.barrier) {
                _ if waiter.reply.is_closed() => continue,
                Some(false) => FlushOutcome::GivenUp,
                Some(true) if !awaits_backlog && has_backlog => FlushOutcome::GivenUp,
                Some(true) if !awaits_backlog && has_uncounted_usage => FlushOutcome::Refused,
                Some(true) if !awaits_backlog => FlushOutcome::Confirmed,
                Some(true) | None => {
                    self.flush_waiters.push(waiter);
                    continue;
                }
            };
            self.has_uncounted_usage = false;
            let _ = waiter.reply.send(outcome);
        }
    }

    /// Gives the backlog what the state machine has handed over, and lets it send.
    pub(super) fn poll_backlog(&mut self) {
        self.fill_backlog();
        if self.backlog.is_pass_due(self.now_ms) {
            let clusters = self.nodes.dialer.cluster.used_ids();
            if !clusters.is_empty() {
                let router = self.machine.router();
                let mut order = router.order().to_vec();
                order.sort_by_key(|node| !router.state(*node).is_answering());
                self.backlog.start_pass(self.nodes.connections(&order), clusters);
            }
        }
    }

    pub(super) fn plan_save(&mut self) -> SaveJob {
        // A report that names no cluster could go to the wrong one, so only the state machine may send it.
        if self.nodes.dialer.cluster.id().is_none() && self.machine.has_unconfirmed_usage() {
            return SaveJob::Impossible("no node has told its cluster");
        }
        self.machine.hand_over_usage(self.now_ms);
        self.fill_backlog();
        self.backlog.save_job()
    }

    fn fill_backlog(&mut self) {
        let reports = self.machine.take_handed_over();
        if !reports.is_empty() {
            let dialer = &self.nodes.dialer;
            self.backlog.add(
                self.now_ms,
                reports,
                &dialer.cluster.used_ids(),
                dialer.engine_instance(),
            );
        }
    }
}

/// The task also ends if its runtime does, as when `main` returns.
impl Drop for ClientTask {
    fn drop(&mut self) {
        self.now_ms = self.clock.now();
        match self.plan_save().run() {
            UnconfirmedWork::None => {}
            work @ UnconfirmedWork::Saved(_) => tracing::info!("the client ends, and {work}"),
            work @ UnconfirmedWork::NotSaved(_) => {
                tracing::error!("no node has confirmed this engine's last work, and {work}");
            }
        }
    }
}
