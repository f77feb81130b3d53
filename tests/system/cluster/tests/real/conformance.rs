//! Runs the conformance suite in `tests/system/conformance` for the SDK of each language. Its scenarios
//! test an SDK against scripted mock nodes.

use crate::scripts::assert_succeeds;

/// Runs the suite with `runner`, which names an SDK and the way in which it is used.
fn run_scenarios(runner: &str) {
    assert_succeeds("tests/system/conformance/run", &["--prepared", runner]);
}

#[test]
fn the_c_library_passes_its_own_tests() {
    run_scenarios("c-api");
}

#[test]
fn the_rust_sdk_passes_all_scenarios() {
    run_scenarios("rust");
}

#[test]
fn the_c_sdk_passes_all_scenarios_with_a_callback_thread() {
    run_scenarios("c");
}

#[test]
fn the_c_sdk_passes_all_scenarios_in_an_event_loop() {
    run_scenarios("c-event-loop");
}

#[test]
fn the_python_sdk_passes_all_scenarios_with_threads() {
    run_scenarios("python");
}

#[test]
fn the_python_sdk_passes_all_scenarios_with_asyncio() {
    run_scenarios("python-asyncio");
}

#[test]
fn the_python_sdk_passes_its_own_tests() {
    assert_succeeds("sdk/python/tests/run", &[]);
}

#[test]
fn the_java_sdk_passes_all_scenarios() {
    run_scenarios("java");
}

#[test]
fn the_java_sdk_passes_its_own_tests() {
    assert_succeeds("sdk/java/tests/run", &[]);
}

#[test]
fn the_nodejs_sdk_passes_all_scenarios() {
    run_scenarios("node");
}

#[test]
fn the_go_sdk_passes_all_scenarios() {
    run_scenarios("go");
}

#[test]
fn the_go_sdk_passes_its_own_tests() {
    assert_succeeds("sdk/go/tests/run", &[]);
}
