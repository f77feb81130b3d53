//! Tests of the grantor actor's flat combining: which work an engine's thread does inline, and
//! which it leaves to the actor's own task.
//!
//! Each test runs on one thread. So a request that completes on its first poll (`now_or_never`) was
//! processed inline. To act in the middle of a batch, a test hooks into the grantor's clock.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::pin;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use futures::FutureExt;
use leasehold_actor::{BoxError, CancellationToken};
use leasehold_clock::{Clock, SimulatedClock};
use leasehold_grantor::message::GrantorResponse;
use leasehold_ledger::SupportedLevels;
use leasehold_ledger::id::{ClientId, ProcessId};
use leasehold_messages::DenialKind;
use tokio::sync::watch;
use tokio::task::{JoinHandle, yield_now};

use super::{GrantorHandle, GrantorState, GrantorTask, NewCheckout};
use crate::actors::now;
use crate::actors::tests::{bootstrap_with_feature, single_member_with_idle_grantor};

/// Starts a grantor that calls `on_reading` whenever it reads its clock.
async fn start_grantor(
    on_reading: impl Fn() + Send + Sync + 'static,
) -> (GrantorHandle, JoinHandle<Result<(), BoxError>>) {
    let clock = Clock::Simulated(SimulatedClock::new(move || {
        on_reading();
        Clock::Steady.reading()
    }));
    let (member, grantor) =
        single_member_with_idle_grantor(clock, SupportedLevels::THIS_BUILD).await;
    let running = tokio::spawn(grantor.run(CancellationToken::new()));
    member.grantor.recent_calls().await.unwrap();
    (member.grantor, running)
}

/// Sends a checkout as an engine. Returns its answers if they were computed inline.
fn try_checkout_inline(grantor: &GrantorHandle) -> Option<Vec<GrantorResponse>> {
    let answers = grantor
        .checkout::<NewCheckout>(ClientId(1), vec![Err(DenialKind::BadRequest.into())])
        .now_or_never();
    answers.map(Result::unwrap)
}

#[tokio::test]
async fn an_engine_request_runs_inline_and_a_request_of_another_node_does_not() {
    let (grantor, _running) = start_grantor(|| ()).await;
    assert_eq!(
        try_checkout_inline(&grantor),
        Some(vec![GrantorResponse::Denied(DenialKind::BadRequest.into())])
    );
    assert!(grantor.handle_forwarded_checkins(vec![Bytes::new()]).now_or_never().is_none());
}

#[tokio::test]
async fn an_engine_thread_leaves_other_requests_and_ledger_changes_to_the_actor() {
    let (member, actor) =
        single_member_with_idle_grantor(Clock::Steady, SupportedLevels::THIS_BUILD).await;
    // The actor works only where this test lets it.
    let mut actor = pin!(actor.run(CancellationToken::new()));
    let grantor = &member.grantor;
    drive_actor_until(&mut actor, grantor.recent_calls()).await.unwrap();

    let mut denials = pin!(grantor.recent_calls());
    assert!(denials.as_mut().now_or_never().is_none());
    assert!(try_checkout_inline(grantor).is_some());
    assert!(denials.as_mut().now_or_never().is_none(), "an engine has worked for an operator");
    drive_actor_until(&mut actor, denials).await.unwrap();

    assert!(try_checkout_inline(grantor).is_some());
    bootstrap_with_feature(&member, "cpa").await;
    assert!(try_checkout_inline(grantor).is_none(), "the grantor answered from an outdated ledger");
}

/// Otherwise a checkout that needs more units, or whose wait is over, would wait for the next
/// heartbeat.
#[tokio::test]
async fn an_engine_thread_wakes_the_actor_for_an_earlier_timer_and_for_a_peer_request() {
    let (member, actor) =
        single_member_with_idle_grantor(Clock::Steady, SupportedLevels::THIS_BUILD).await;
    bootstrap_with_feature(&member, "cpa").await;
    let GrantorTask { inbox, grantor, actor_thread } = actor;
    let (_ledger, applied) = watch::channel(0);
    let mut state =
        GrantorState::new(grantor, ProcessId::default(), inbox.inbox, Clock::Steady, applied);
    state.wakes_at = state.grantor.next_wake();
    assert!(!state.run_on_caller_thread(), "the actor has nothing to do");

    state.wakes_at = state.grantor.next_wake() + 1;
    assert!(state.run_on_caller_thread(), "the actor would wake too late");

    // A grantor that learns of its cluster asks for a lease.
    actor_thread.on_applied(&mut state.grantor);
    state.grantor.on_tick(now(&Clock::Steady));
    state.wakes_at = state.grantor.next_wake();
    assert!(state.run_on_caller_thread(), "the peer request would not be sent");
}

/// Lets the actor work until `answer` is there.
async fn drive_actor_until<T>(actor: impl Future, answer: impl Future<Output = T>) -> T {
    tokio::select! {
        answer = answer => answer,
        _ = actor => panic!("the actor has ended"),
    }
}

#[tokio::test]
async fn a_panic_on_an_engine_thread_ends_the_actor() {
    static HAS_BUG: AtomicBool = AtomicBool::new(false);
    let (grantor, running) =
        start_grantor(|| assert!(!HAS_BUG.swap(false, Ordering::Relaxed))).await;
    HAS_BUG.store(true, Ordering::Relaxed);
    catch_unwind(AssertUnwindSafe(|| try_checkout_inline(&grantor))).unwrap_err();
    let error = running.await.unwrap().unwrap_err();
    assert!(error.to_string().contains("panic"), "{error}");
}

#[tokio::test]
async fn heartbeats_are_not_starved_by_requests_that_arrive_during_every_batch() {
    const REQUESTS: usize = 100_000;
    static SENT: AtomicUsize = AtomicUsize::new(0);
    let flood_target = Arc::new(OnceLock::<GrantorHandle>::new());
    let send = {
        let flood_target = Arc::clone(&flood_target);
        move || {
            if let Some(grantor) = flood_target.get()
                && SENT.fetch_add(1, Ordering::Relaxed) < REQUESTS
            {
                grantor.restore_checked_in([].into());
            }
        }
    };
    let (grantor, _running) = start_grantor(send.clone()).await;
    flood_target.set(grantor).unwrap();
    send();
    // This task plays the role of a heartbeat's task.
    while SENT.load(Ordering::Relaxed) < 100 {
        yield_now().await;
    }
    assert!(SENT.load(Ordering::Relaxed) < REQUESTS, "the grantor never yielded the thread");
}
