//! Who works at the desk. Each test has one thread, and acts within a turn through the desk's clock.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::pin;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use futures::FutureExt;
use leasehold_actor::{BoxError, CancellationToken};
use leasehold_clock::{Clock, SimulatedClock};
use leasehold_core::desk::message::{Answer, Reason};
use leasehold_core::id::ClientId;
use leasehold_core::ledger::Levels;
use tokio::sync::watch;
use tokio::task::{JoinHandle, yield_now};

use super::{DeskHandle, DeskTask, Workplace};
use crate::actors::now;
use crate::actors::tests::{found_with, lone_member_with_idle_desk};

/// Starts a desk that calls `on_reading` whenever it reads its clock.
async fn start(
    on_reading: impl Fn() + Send + Sync + 'static,
) -> (DeskHandle, JoinHandle<Result<(), BoxError>>) {
    let clock = Clock::Simulated(SimulatedClock::new(move || {
        on_reading();
        Clock::Steady.reading()
    }));
    let (member, desk) = lone_member_with_idle_desk(clock, Levels::OURS).await;
    let running = tokio::spawn(desk.run(CancellationToken::new()));
    member.desk.denied_checkouts().await.unwrap();
    (member.desk, running)
}

/// The answers to an engine, if they come without the desk's own task.
fn ask_at_once(desk: &DeskHandle) -> Option<Vec<Answer>> {
    let answers = desk.checkout(ClientId(1), vec![Err(Reason::BadRequest.into())]).now_or_never();
    answers.map(Result::unwrap)
}

#[tokio::test]
async fn the_thread_of_an_engine_works_at_a_free_desk_and_that_of_another_node_does_not() {
    let (desk, _running) = start(|| ()).await;
    assert_eq!(ask_at_once(&desk), Some(vec![Answer::Denied(Reason::BadRequest.into())]));
    assert!(desk.take_passed_checkins(vec![Bytes::new()]).now_or_never().is_none());
}

#[tokio::test]
async fn the_thread_of_an_engine_leaves_other_requests_and_the_news_of_the_ledger_to_the_actor() {
    let (member, actor) = lone_member_with_idle_desk(Clock::Steady, Levels::OURS).await;
    // The actor works only where this test lets it.
    let mut actor = pin!(actor.run(CancellationToken::new()));
    let desk = &member.desk;
    beside(&mut actor, desk.denied_checkouts()).await.unwrap();

    let mut denials = pin!(desk.denied_checkouts());
    assert!(denials.as_mut().now_or_never().is_none());
    assert!(ask_at_once(desk).is_some());
    assert!(denials.as_mut().now_or_never().is_none(), "an engine has worked for an operator");
    beside(&mut actor, denials).await.unwrap();

    assert!(ask_at_once(desk).is_some());
    found_with(&member, "cpa").await;
    assert!(ask_at_once(desk).is_none(), "the desk has answered before it saw the news");
}

/// Otherwise a checkout that needs more units, or whose wait is over, would wait for the next heartbeat.
#[tokio::test]
async fn the_thread_of_an_engine_wakes_the_actor_for_an_earlier_timer_and_for_a_question() {
    let (member, actor) = lone_member_with_idle_desk(Clock::Steady, Levels::OURS).await;
    found_with(&member, "cpa").await;
    let DeskTask { inbox, desk, own } = actor;
    let (_ledger, applied) = watch::channel(0);
    let mut workplace = Workplace::new(desk, inbox.inbox, Clock::Steady, applied);
    workplace.wakes_at = workplace.desk.next_wake();
    assert!(!workplace.work_for_caller(), "the actor has nothing to do");

    workplace.wakes_at = workplace.desk.next_wake() + 1;
    assert!(workplace.work_for_caller(), "the actor would wake too late");

    // A desk that learns of its cluster asks for a lease.
    own.on_applied(&mut workplace.desk);
    workplace.desk.on_tick(now(&Clock::Steady));
    workplace.wakes_at = workplace.desk.next_wake();
    assert!(workplace.work_for_caller(), "the question would not be sent");
}

/// Lets the actor work until `answer` is there.
async fn beside<T>(actor: impl Future, answer: impl Future<Output = T>) -> T {
    tokio::select! {
        answer = answer => answer,
        _ = actor => panic!("the actor has ended"),
    }
}

#[tokio::test]
async fn a_panic_on_the_thread_of_an_engine_ends_the_actor() {
    static HAS_BUG: AtomicBool = AtomicBool::new(false);
    let (desk, running) = start(|| assert!(!HAS_BUG.swap(false, Ordering::Relaxed))).await;
    HAS_BUG.store(true, Ordering::Relaxed);
    catch_unwind(AssertUnwindSafe(|| ask_at_once(&desk))).unwrap_err();
    let error = running.await.unwrap().unwrap_err();
    assert!(error.to_string().contains("panic"), "{error}");
}

#[tokio::test]
async fn heartbeats_get_the_thread_although_requests_come_during_each_turn() {
    const REQUESTS: usize = 100_000;
    static SENT: AtomicUsize = AtomicUsize::new(0);
    let flooded = Arc::new(OnceLock::<DeskHandle>::new());
    let send = {
        let flooded = Arc::clone(&flooded);
        move || {
            if let Some(desk) = flooded.get()
                && SENT.fetch_add(1, Ordering::Relaxed) < REQUESTS
            {
                desk.remember_checked_in([].into());
            }
        }
    };
    let (desk, _running) = start(send.clone()).await;
    flooded.set(desk).unwrap();
    send();
    // This task stands for that of a heartbeat.
    while SENT.load(Ordering::Relaxed) < 100 {
        yield_now().await;
    }
    assert!(SENT.load(Ordering::Relaxed) < REQUESTS, "the desk has kept the thread to the end");
}
