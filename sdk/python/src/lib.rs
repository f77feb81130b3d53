//! The PyO3 extension module `leasehold._native`: thin bindings for `leasehold-embedded`, the
//! blocking license client. The package's Python files build the public API on it, and
//! `leasehold/_native.pyi` has its type stubs.
//!
//! No function holds the GIL while it waits, and none calls back into Python. Python polls a file
//! descriptor (`event_fd`) and takes the events itself (`next_event`).

use std::path::PathBuf;
use std::time::Duration;

use leasehold_embedded::{
    ClientEvent, ClientSettings, ClientStatus, Deadlines, EmbeddedClient, Endpoint, License,
    PendingResult, SdkError, Usage, reason_name,
};
use pyo3::prelude::*;
use pyo3::{IntoPyObjectExt, import_exception};

import_exception!(leasehold._errors, Denied);
import_exception!(leasehold._errors, Unavailable);
import_exception!(leasehold._errors, Overloaded);
import_exception!(leasehold._errors, Invalid);
import_exception!(leasehold._errors, Closed);
import_exception!(leasehold._errors, Forked);
import_exception!(leasehold._errors, LeaseholdError);

/// How often a blocking function lets Python handle signals, such as Ctrl-C.
const SIGNAL_POLL_INTERVAL: Duration = Duration::from_millis(100);

#[pymodule]
fn _native(module: &Bound<'_, PyModule>) -> PyResult<()> {
    module.add("version", env!("CARGO_PKG_VERSION"))?;
    module.add_class::<NativeClient>()?;
    module.add_class::<NativeLicense>()
}

#[pyclass(frozen, name = "Client")]
struct NativeClient(EmbeddedClient);

#[pyclass(frozen, name = "License")]
struct NativeLicense(License);

#[pymethods]
impl NativeClient {
    /// `tls` has the authority, the certificate and the key.
    #[new]
    fn new(
        nodes: Vec<(String, String)>,
        site: String,
        learns_nodes: bool,
        tls: [Option<PathBuf>; 3],
        server_name: Option<String>,
        deadlines_ms: [u64; 3],
        build_date: Option<String>,
    ) -> PyResult<Self> {
        let nodes = nodes.into_iter().map(|(address, site)| Endpoint { address, site }).collect();
        let [ca, certificate, key] = tls;
        let [connect_ms, call_ms, checkout_ms] = deadlines_ms;
        let deadlines = Deadlines { connect_ms, call_ms, checkout_ms };
        let settings = ClientSettings {
            nodes,
            learns_nodes,
            site,
            ca,
            certificate,
            key,
            server_name,
            deadlines,
            build_date,
        };
        EmbeddedClient::open(&settings).map(Self).map_err(to_exception)
    }

    fn checkout(
        &self,
        py: Python<'_>,
        lines: Vec<(String, u64)>,
        wait_ms: u64,
    ) -> PyResult<NativeLicense> {
        wait(py, self.0.checkout(&borrow_lines(&lines), wait_ms)).map(NativeLicense)
    }

    fn start_checkout(&self, lines: Vec<(String, u64)>, wait_ms: u64) -> PyResult<u64> {
        self.0.start_checkout(&borrow_lines(&lines), wait_ms).map_err(to_exception)
    }

    fn cancel(&self, ticket: u64) {
        self.0.cancel(ticket);
    }

    fn event_fd(&self) -> PyResult<i32> {
        Ok(self.0.events().map_err(to_exception)?.descriptor())
    }

    /// The next event as its kind, a number and a value. This does not wait.
    fn next_event(&self, py: Python<'_>) -> PyResult<Option<(&'static str, u64, Py<PyAny>)>> {
        let event = self.0.events().and_then(|events| events.next(Duration::ZERO));
        let Some(event) = event.map_err(to_exception)? else { return Ok(None) };
        Ok(Some(match event {
            ClientEvent::Answered { ticket, answer: Ok(license) } => {
                ("granted", ticket, NativeLicense(license).into_py_any(py)?)
            }
            ClientEvent::Answered { ticket, answer: Err(error) } => {
                ("failed", ticket, to_exception(error).into_py_any(py)?)
            }
            ClientEvent::Changed { license, is_valid } => {
                ("changed", license, is_valid.into_py_any(py)?)
            }
            ClientEvent::Logged { level, text } => ("logged", level as u64, text.into_py_any(py)?),
        }))
    }

    fn counts(&self, py: Python<'_>) -> PyResult<(usize, usize, usize, usize)> {
        let ClientStatus { asking, active, lapsed, ending } =
            py.detach(|| self.0.status()).map_err(to_exception)?;
        Ok((asking, active, lapsed, ending))
    }

    fn flush(&self, py: Python<'_>, timeout_ms: u64) -> PyResult<()> {
        wait(py, self.0.flush(Duration::from_millis(timeout_ms)))
    }

    fn close(&self, py: Python<'_>, timeout_ms: u64) -> PyResult<()> {
        py.detach(|| self.0.close(Duration::from_millis(timeout_ms))).map_err(to_exception)
    }
}

#[pymethods]
impl NativeLicense {
    fn number(&self) -> u64 {
        self.0.number()
    }

    fn is_valid(&self) -> bool {
        self.0.is_valid()
    }

    fn left_ms(&self) -> u64 {
        self.0.left_ms()
    }

    fn report(
        &self,
        feature: String,
        recognitions: u64,
        syntheses: u64,
        cpa_results: u64,
    ) -> PyResult<()> {
        self.0
            .report(&feature, Usage { recognitions, syntheses, cpa_results })
            .map_err(to_exception)
    }

    fn watch(&self) -> PyResult<()> {
        self.0.watch().map_err(to_exception)
    }

    fn checkin(&self) {
        self.0.checkin();
    }

    fn checkin_and_wait(&self, py: Python<'_>, timeout_ms: u64) -> PyResult<()> {
        wait(py, self.0.confirmed_checkin(Duration::from_millis(timeout_ms)))
    }
}

fn borrow_lines(lines: &[(String, u64)]) -> Vec<(&str, u64)> {
    lines.iter().map(|(feature, units)| (feature.as_str(), *units)).collect()
}

/// Blocks until the result arrives, with the GIL released. A signal handler's exception, such as
/// `KeyboardInterrupt`, ends the wait.
fn wait<T: Send>(py: Python<'_>, pending: Result<PendingResult<T>, SdkError>) -> PyResult<T> {
    let mut pending = pending.map_err(to_exception)?;
    loop {
        match py.detach(|| pending.wait_for(SIGNAL_POLL_INTERVAL)) {
            Some(answer) => return answer.map_err(to_exception),
            None => py.check_signals()?,
        }
    }
}

/// Converts an error to the matching exception of `leasehold._errors`.
fn to_exception(error: SdkError) -> PyErr {
    let text = error.to_string();
    match error {
        SdkError::Denied(denial) => {
            let units = (denial.units_in_use, denial.units_frozen, denial.units_entitled);
            Denied::new_err((
                text,
                reason_name(denial.reason),
                denial.retry_after_ms,
                denial.feature,
                units,
            ))
        }
        SdkError::Unavailable(_) => Unavailable::new_err(text),
        SdkError::Overloaded(_) => Overloaded::new_err(text),
        SdkError::Invalid(_) => Invalid::new_err(text),
        SdkError::Closed => Closed::new_err(text),
        SdkError::Forked => Forked::new_err(text),
        // The asyncio task of a canceled checkout has its own exception already.
        SdkError::Canceled | SdkError::Internal(_) => LeaseholdError::new_err(text),
    }
}
