//! When the usage of ended and of running calls is reported.

use leasehold_wire::v1::ReportResponse;

use super::*;

/// Begins a call with one recognition.
fn begin_call(machine: &mut ClientMachine, now_ms: u64, receipt: &str) -> CheckoutKey {
    let key = machine.checkout(now_ms, checkout_request()).unwrap();
    let receipt = receipt.to_owned().into();
    let granted = Granted { receipt, valid_for_ms: 600_000 };
    let answer = CheckoutAnswer { answer: Some(checkout_answer::Answer::Granted(granted)) };
    let is_checkout = |call: &OutgoingRpc| matches!(call.items, RpcItems::Checkout(_));
    let call = machine.outgoing_rpcs.extract_if(.., |call| is_checkout(call)).next().unwrap();
    machine.on_call_ended(now_ms, call.id, Ok(RpcAnswers::Checkout(vec![answer])));
    add_recognitions(machine, key, 1);
    key
}

/// For 12 s, a short call ends every 100 ms beside one long call. Returns when each report was
/// sent, and whether it has the long call's usage.
fn reports_of_a_busy_engine(next_after_ms: u64) -> Vec<(u64, bool)> {
    let mut machine = machine_with_nodes(1);
    begin_call(&mut machine, 0, "long");
    let mut reports = Vec::new();
    for now_ms in (0..12_000).step_by(100) {
        let key = begin_call(&mut machine, now_ms, "short");
        machine.depart(now_ms, key);
        for call in take_calls(&mut machine) {
            let answer = if let RpcItems::Report { items, .. } = &call.items {
                reports.push((now_ms, items.iter().any(|item| item.receipt == "long")));
                let response = ReportResponse { uncounted: Vec::new(), next_after_ms };
                RpcAnswers::Report(ReportAnswer::Counted(response))
            } else {
                accepted()
            };
            machine.on_call_ended(now_ms, call.id, Ok(answer));
        }
    }
    reports
}

#[test]
fn ended_calls_are_reported_at_once_then_each_second_and_running_ones_every_10_s() {
    let expected: Vec<_> = (0..12).map(|second| (second * 1_000, second == 10)).collect();
    assert_eq!(reports_of_a_busy_engine(10_000), expected);
}

#[test]
fn a_node_that_asks_for_a_longer_interval_gets_no_early_reports() {
    assert_eq!(reports_of_a_busy_engine(11_000), [(0, false), (11_000, true)]);
}

#[test]
fn a_flush_completes_although_new_usage_keeps_coming() {
    let mut machine = machine_with_nodes(1);
    let key = begin_call(&mut machine, 0, "long");
    let mut barrier = machine.begin_flush(1);
    let report = only_call(&mut machine);
    add_recognitions(&machine, key, 1);
    assert_eq!(machine.poll_flush(2, &mut barrier), None);
    let answer = RpcAnswers::Report(ReportAnswer::Counted(ReportResponse::default()));
    machine.on_call_ended(3, report.id, Ok(answer));
    assert_eq!(machine.poll_flush(3, &mut barrier), Some(true));
}

#[test]
fn usage_that_has_no_room_follows_at_once_and_new_usage_waits() {
    for (calls, next_after_ms, expected) in
        [(2_049, 10_000, &[1_024, 1_024, 1][..]), (1_025, 60_000, &[1_024, 1])]
    {
        let mut machine = machine_with_nodes(1);
        let keys: Vec<_> = (0..calls).map(|_| begin_call(&mut machine, 0, "long")).collect();
        machine.tick(10_000);
        let mut sizes = Vec::new();
        for now_ms in 10_001..10_006 {
            for key in &keys {
                add_recognitions(&machine, *key, 1);
            }
            for call in take_calls(&mut machine) {
                let RpcItems::Report { items, .. } = &call.items else { continue };
                sizes.push(items.len());
                let response = ReportResponse { uncounted: Vec::new(), next_after_ms };
                let answer = RpcAnswers::Report(ReportAnswer::Counted(response));
                machine.on_call_ended(now_ms, call.id, Ok(answer));
            }
        }
        assert_eq!(sizes, expected);
    }
}

#[test]
fn a_retry_and_a_saved_report_have_the_clock_from_before_the_first_attempt() {
    let clock_of = |call: &OutgoingRpc| {
        let RpcItems::Report { first_attempt_clock_ms, .. } = call.items else {
            panic!("{call:?}")
        };
        first_attempt_clock_ms
    };
    let mut machine = machine_with_nodes(1);
    machine.set_cluster(0, 0, 70);
    let key = begin_call(&mut machine, 0, "long");
    machine.begin_flush(1);
    let first = only_call(&mut machine);
    machine.on_call_ended(2, first.id, no_answer());
    machine.set_cluster(3, 0, 90);
    let (now_ms, retry) = next_call(&mut machine);
    assert_eq!([clock_of(&first), clock_of(&retry)], [None, Some(70)]);

    add_recognitions(&machine, key, 1);
    machine.hand_over_usage(now_ms);
    let saved = machine.take_handed_over().into_iter();
    assert_eq!(
        Vec::from_iter(saved.map(|it| (it.number, it.first_attempt_clock_ms))),
        [(1, 70), (2, 90)]
    );
    assert!(!machine.has_unconfirmed_usage());
}

#[test]
fn work_goes_only_to_the_cluster_that_has_granted_its_call() {
    let mut machine = machine_with_nodes(1);
    let at_home = begin_call(&mut machine, 0, "home");
    machine.set_cluster(1, 1, 0);
    begin_call(&mut machine, 1, "lab");
    add_recognitions(&machine, at_home, 1);
    machine.begin_flush(2);
    let [sent] = reported(&only_call(&mut machine)).to_vec().try_into().unwrap();
    assert_eq!(sent.receipt, "lab");
    let kept = machine.take_handed_over().into_iter();
    let kept = Vec::from_iter(kept.map(|report| (report.cluster, report.items[0].receipt.clone())));
    assert_eq!(kept, [(0, "home".into()), (0, "home".into())]);
}
