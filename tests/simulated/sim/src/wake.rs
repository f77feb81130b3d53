//! The timers of simulated processes. A node's grantor (which grants units to engines) and the
//! leader's allocator each say when they need their next tick. This file schedules that tick, and
//! delivers it. It also checks that a grantor does not spin, and answers each request in time.

use leasehold_ledger::time::Moment;
use leasehold_machines::clock::MS;

use crate::event::{ProcessEvent, ProcessIndex};
use crate::health::UnobservedClockFaults;
use crate::world::SimWorld;

/// If a grantor asks to be woken again at once this often in a row, it is in a busy loop.
const MAX_IDLE_WAKES: u32 = 50;

impl SimWorld {
    /// Schedules the next tick of a process, unless an earlier one is pending.
    pub(crate) fn set_wake(&mut self, process: ProcessIndex) {
        let now = self.now;
        let state = &mut self.cluster.processes[process];
        let mut next_wake = state.grantor.next_wake();
        if let Some(leader_state) = &self.raft.nodes[process].leader_state {
            next_wake = next_wake.min(leader_state.allocator.next_wake());
        }
        if next_wake == Moment(u64::MAX) {
            // A retired grantor has nothing more to do.
            return;
        }
        // Timers have a resolution of a millisecond.
        let at =
            self.cluster.machines[state.machine].clock.true_time_of(next_wake, now).max(now + MS);
        if state.wake_at.is_none_or(|pending| pending <= now || pending > at) {
            state.wake_at = Some(at);
            self.schedule(at, process, ProcessEvent::Wake);
        }
    }

    pub(crate) fn on_process_wake(&mut self, process: ProcessIndex) {
        let now = self.clock_of(process);
        let state = &mut self.cluster.processes[process];
        if state.wake_at.is_some_and(|at| at > self.cluster.now) {
            // This event is stale: the timer was set again after it was scheduled.
            return;
        }
        state.wake_at = None;
        let mut has_ticked = false;
        if state.grantor.next_wake() <= now.steady {
            state.grantor.on_tick(now);
            self.health[state.machine].clock_faults = UnobservedClockFaults::default();
            let is_due_again = state.grantor.next_wake() <= now.steady;
            let idle_wakes = &mut self.observed[process].idle_wakes;
            *idle_wakes = if is_due_again { *idle_wakes + 1 } else { 0 };
            if *idle_wakes > MAX_IDLE_WAKES {
                self.record_violation(format!(
                    "the grantor of process {process} is in a busy loop"
                ));
                return;
            }
            has_ticked = true;
        }
        self.tick_allocator(process);
        self.run_until_idle(process);
        if has_ticked {
            self.check_checkout_table(process);
            self.check_request_deadlines(process);
        }
    }

    /// Checks that the grantor has answered every request in time.
    fn check_request_deadlines(&mut self, process: ProcessIndex) {
        if self.is_paused(process) {
            // The process was paused in this step, before it could answer.
            return;
        }
        let now = self.clock_of(process).steady;
        let overdue =
            self.observed[process].requests.iter().find(|(_, request)| request.deadline < now);
        if let Some((ticket, request)) = overdue {
            let late_ms = now.since(request.deadline);
            self.record_violation(format!(
                "process {process}: ticket {ticket} is {late_ms} ms overdue"
            ));
        }
    }
}
