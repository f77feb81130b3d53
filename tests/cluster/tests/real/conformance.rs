//! Each SDK plays the scenarios of `tests/conformance` with scripted nodes.

use crate::scripts::assert_succeeds;

fn play(runner: &str) {
    assert_succeeds("tests/conformance/run", &["--prepared", runner]);
}

#[test]
fn the_c_library_passes_its_own_tests() {
    play("c-api");
}

#[test]
fn the_rust_sdk_passes_all_scenarios() {
    play("rust");
}

#[test]
fn the_c_sdk_passes_all_scenarios_with_a_callback_thread() {
    play("c");
}

#[test]
fn the_c_sdk_passes_all_scenarios_in_an_event_loop() {
    play("c-event-loop");
}

#[test]
fn the_python_sdk_passes_all_scenarios_with_threads() {
    play("python");
}

#[test]
fn the_python_sdk_passes_all_scenarios_with_asyncio() {
    play("python-asyncio");
}

#[test]
fn the_java_sdk_passes_all_scenarios() {
    play("java");
}

#[test]
fn the_nodejs_sdk_passes_all_scenarios() {
    play("node");
}
