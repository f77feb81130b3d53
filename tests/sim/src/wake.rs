//! Wakes processes at their time, and checks that they answer requests in time.

use leasehold_core::time::Moment;

use crate::clock::MS;
use crate::event::{ProcessIndex, SimEvent};
use crate::world::{SimWorld, UnobservedClockFaults};

/// If a grantor asks to be woken again at once this often in a row, it is in a busy loop.
const MAX_IDLE_WAKES: u32 = 50;

impl SimWorld {
    pub(crate) fn set_wake(&mut self, process: ProcessIndex) {
        let now = self.now;
        let machine = self.processes[process].machine;
        let asked = &mut self.processes[process];
        let mut moment = asked.grantor.next_wake();
        if let Some(lead) = &asked.leader_state {
            moment = moment.min(lead.allocator.next_wake());
        }
        if moment == Moment(u64::MAX) {
            // A retired grantor has nothing more to do.
            return;
        }
        // Timers have a resolution of a millisecond.
        let at = self.machines[machine].clock.true_time_of(moment, now).max(now + MS);
        if asked.wake_at.is_none_or(|set| set <= now || set > at) {
            asked.wake_at = Some(at);
            self.queue.push(at, SimEvent::ProcessWake { process });
        }
    }

    pub(crate) fn on_process_wake(&mut self, process: ProcessIndex) {
        let now = self.clock_of(process);
        let woken = &mut self.processes[process];
        if woken.wake_at.is_some_and(|at| at > self.now) {
            // A later event set an earlier wake, and this is the one that it replaced.
            return;
        }
        woken.wake_at = None;
        let mut is_ticked = false;
        if woken.grantor.next_wake() <= now.steady {
            woken.grantor.on_tick(now);
            self.machines[woken.machine].clock_faults = UnobservedClockFaults::default();
            let is_idle = woken.grantor.next_wake() <= now.steady;
            woken.idle_wakes = if is_idle { woken.idle_wakes + 1 } else { 0 };
            if woken.idle_wakes > MAX_IDLE_WAKES {
                self.record_violation(format!(
                    "the desk of process {process} asks to be woken at once"
                ));
                return;
            }
            is_ticked = true;
        }
        self.tick_allocator(process);
        self.run_until_idle(process);
        if is_ticked {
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
        let late = self.processes[process].requests.iter().find(|(_, asker)| asker.deadline < now);
        if let Some((ticket, asker)) = late {
            let late_ms = now.since(asker.deadline);
            self.record_violation(format!(
                "process {process}: ticket {ticket} is {late_ms} ms overdue"
            ));
        }
    }
}
