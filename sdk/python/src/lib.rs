//! The PyO3 extension module `leasehold._native`: thin bindings for `leasehold-embedded`, the
//! blocking license client. The package's Python files build the public API on it, and
//! `leasehold/_native.pyi` has its type stubs.
//!
//! **No function here gives up the GIL.** If a daemon thread takes the GIL back while the program
//! exits, CPython before 3.14 ends it with `pthread_exit`. That unwinds the thread's stack, and can
//! crash the process at a Rust frame. So a function here must not:
//!
//! * wait for a node. Python waits, for `event_fd` or for an `Operation`. That also lets signal
//!   handlers and gevent's other greenlets run.
//! * run Python code, such as the constructor of an exception. It returns a `Failure` instead.
//! * create a tuple, a list or an iterator, because that can start the garbage collector, which
//!   runs Python code.

use std::path::PathBuf;
use std::sync::{Arc, Mutex, mpsc};
use std::time::Duration;

use leasehold_embedded::{
    CheckoutRequest, ClientEvent, ClientSettings, ClientState, ClientStatus, ClusterCheck,
    Deadlines, EmbeddedClient, Endpoint, License, PendingResult, ProcessLocal, SdkError, SiteCheck,
    Usage, close_at_sigterm, intercept_sigterm, locked, park_if_terminating, rule_name,
    spawn_without_signals,
};
use pyo3::IntoPyObjectExt;
use pyo3::prelude::*;
use pyo3::types::{PyBytes, PyList};

#[pymodule]
fn _native(module: &Bound<'_, PyModule>) -> PyResult<()> {
    module.add("version", env!("CARGO_PKG_VERSION"))?;
    // PyO3 would create a missing class at its first use, and give up the GIL for that.
    module.add_class::<NativeClient>()?;
    module.add_class::<NativeLicense>()?;
    module.add_class::<Operation>()?;
    module.add_class::<PendingCheck>()?;
    module.add_class::<Check>()?;
    module.add_class::<PendingSites>()?;
    module.add_class::<Sites>()?;
    module.add_class::<Site>()?;
    module.add_class::<State>()?;
    module.add_class::<Event>()?;
    module.add_class::<Counts>()?;
    module.add_class::<Failure>()
}

#[pyclass(frozen, name = "Client")]
struct NativeClient(Arc<EmbeddedClient>);

#[pyclass(frozen, name = "License")]
struct NativeLicense(License);

/// A flush, a check-in or a close that runs in the background.
#[pyclass(frozen)]
struct Operation(ProcessLocal<Mutex<PollResult>>);

/// Takes the result of an operation, if it has one.
type PollResult = Box<dyn FnMut() -> Option<Result<(), SdkError>> + Send>;

/// A start check that runs in the background.
#[pyclass(frozen)]
struct PendingCheck(ProcessLocal<Mutex<PendingResult<ClusterCheck>>>);

/// A [`ClusterCheck`].
#[pyclass(frozen, get_all)]
struct Check {
    address: String,
    cluster_id: String,
    site: String,
    is_vendor_verified: bool,
    is_provisional: bool,
    /// Separated by spaces, because this module must not create a list.
    features: String,
}

/// A check of the sites that runs in the background.
#[pyclass(frozen)]
struct PendingSites(ProcessLocal<Mutex<PendingResult<Vec<SiteCheck>>>>);

/// Its result, because this module must not create a list.
#[pyclass(frozen)]
struct Sites(Vec<SiteCheck>);

/// A [`SiteCheck`].
#[pyclass(frozen, get_all)]
struct Site {
    site: String,
    reach: &'static str,
    detail: String,
}

/// A [`ClientState`].
#[pyclass(frozen, get_all)]
struct State {
    node: String,
    site: String,
    grants: u64,
    denials: u64,
    lapses: u64,
}

/// A [`ClientEvent`]. `number` is its ticket, its license or its log level.
#[pyclass(frozen, get_all)]
struct Event {
    kind: &'static str,
    number: u64,
    value: Py<PyAny>,
}

#[pyclass(frozen, get_all)]
struct Counts {
    asking: usize,
    active: usize,
    lapsed: usize,
    ending: usize,
}

/// An error as a value. `leasehold._errors` turns it into an exception.
#[pyclass(frozen, get_all)]
#[derive(Default)]
struct Failure {
    /// The name of the exception's class.
    kind: &'static str,
    text: String,
    /// This field and the following ones are set only for a denial.
    reason: &'static str,
    rule: Option<&'static str>,
    retry_after_ms: u64,
    feature: Option<String>,
    units_in_use: u64,
    units_frozen: u64,
    units_entitled: u64,
}

/// A `Result` that reaches Python as one of its two values, and never as an exception.
#[derive(IntoPyObject)]
enum Outcome<T> {
    Done(T),
    Failed(Failure),
}

#[pymethods]
impl NativeClient {
    /// `place` has the engine's site, its folder and its `state_dir`.
    /// `tls` has the authority, the certificate and the key: each as a path, as PEM or as `None`.
    /// `engine` has what is built into the engine: its build date, version and vendor keys.
    #[staticmethod]
    fn open(
        nodes: &Bound<'_, PyList>,
        place: (String, Option<Bound<'_, PyAny>>, Option<Bound<'_, PyAny>>),
        learns_nodes: bool,
        tls: (Bound<'_, PyAny>, Bound<'_, PyAny>, Bound<'_, PyAny>),
        server_name: Option<String>,
        deadlines_ms: (u64, u64, u64),
        engine: (Option<String>, Option<String>, Option<Bound<'_, PyList>>),
    ) -> PyResult<Outcome<Self>> {
        let nodes = nodes
            .iter()
            .map(|node| node.extract().map(|(address, site)| Endpoint { address, site }))
            .collect::<PyResult<_>>()?;
        let (ca, ca_pem) = path_or_pem(&tls.0)?;
        let (certificate, certificate_pem) = path_or_pem(&tls.1)?;
        let (key, key_pem) = path_or_pem(&tls.2)?;
        let (connect_ms, call_ms, checkout_ms) = deadlines_ms;
        let (build_date, engine_version, vendor_keys) = engine;
        let (site, folder, state_dir) = place;
        let [folder, state_dir] =
            [folder, state_dir].map(|path| path.map(|it| it.extract()).transpose());
        let settings = ClientSettings {
            folder: folder?,
            state_dir: state_dir?,
            nodes,
            learns_nodes,
            site,
            ca,
            certificate,
            key,
            ca_pem,
            certificate_pem,
            key_pem,
            server_name,
            vendor_keys: vendor_keys.as_ref().map(byte_strings).transpose()?,
            deadlines: Deadlines { connect_ms, call_ms, checkout_ms },
            build_date,
            engine_version,
        };
        Ok(EmbeddedClient::open(&settings).map(Arc::new).inspect(close_at_sigterm).map(Self).into())
    }

    fn start_check(&self) -> Outcome<PendingCheck> {
        self.0.check().map(|pending| PendingCheck(ProcessLocal::new(Mutex::new(pending)))).into()
    }

    fn start_site_check(&self) -> Outcome<PendingSites> {
        self.0
            .check_sites()
            .map(|pending| PendingSites(ProcessLocal::new(Mutex::new(pending))))
            .into()
    }

    fn start_checkout(
        &self,
        tenant: String,
        lines: &Bound<'_, PyList>,
        wait_ms: u64,
        is_optional: bool,
    ) -> PyResult<Outcome<u64>> {
        let lines: Vec<(String, u64)> =
            lines.iter().map(|line| line.extract()).collect::<PyResult<_>>()?;
        let lines: Vec<_> =
            lines.iter().map(|(feature, units)| (feature.as_str(), *units)).collect();
        let request = CheckoutRequest { features: &lines, tenant: &tenant, wait_ms, is_optional };
        Ok(self.0.start_checkout(request).into())
    }

    fn cancel(&self, ticket: u64) {
        self.0.cancel(ticket);
    }

    fn event_fd(&self) -> Outcome<i32> {
        // Python's threads now follow this descriptor, and a forked child would lack them. So the
        // client counts as used. The checkout that follows reports a failure to start.
        let _ = self.0.start();
        intercept_sigterm();
        self.0.events().map(|events| events.descriptor()).into()
    }

    fn next_event(&self, py: Python<'_>) -> PyResult<Outcome<Option<Event>>> {
        Ok(match self.0.events().and_then(|events| events.next(Duration::ZERO)) {
            Ok(event) => Outcome::Done(event.map(|event| Event::new(py, event)).transpose()?),
            Err(error) => Outcome::Failed(error.into()),
        })
    }

    /// This waits only for the client's I/O thread, which never needs the GIL.
    fn counts(&self) -> Outcome<Counts> {
        let status = self.0.status();
        status
            .map(|ClientStatus { asking, active, lapsed, ending }| Counts {
                asking,
                active,
                lapsed,
                ending,
            })
            .into()
    }

    /// Like `counts`.
    fn state(&self) -> Outcome<State> {
        let state = self.0.state();
        state
            .map(|ClientState { node, site, grants, denials, lapses, .. }| State {
                node,
                site,
                grants,
                denials,
                lapses,
            })
            .into()
    }

    fn start_flush(&self, timeout_ms: u64) -> Outcome<Operation> {
        self.0.flush(Duration::from_millis(timeout_ms)).map(Operation::from).into()
    }

    /// [`EmbeddedClient::close`] blocks, so it gets a thread.
    fn start_close(&self, timeout_ms: u64) -> Operation {
        let client = Arc::clone(&self.0);
        let timeout = Duration::from_millis(timeout_ms);
        let (sender, receiver) = mpsc::channel();
        let close = move || drop(sender.send(client.close(timeout)));
        if spawn_without_signals("lh-close", close).is_err() {
            // Stalling other threads until the timeout is better than losing billed work.
            let mut result = Some(self.0.close(timeout));
            return Operation::new(move || result.take());
        }
        Operation::new(move || match receiver.try_recv() {
            Ok(result) => Some(result),
            Err(mpsc::TryRecvError::Empty) => None,
            Err(mpsc::TryRecvError::Disconnected) => Some(Err(SdkError::Closed)),
        })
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

    fn eviction(&self) -> Option<&'static str> {
        self.0.eviction().map(rule_name)
    }

    fn report(
        &self,
        feature: String,
        recognitions: u64,
        syntheses: u64,
        cpa_results: u64,
    ) -> Option<Failure> {
        let usage = Usage { recognitions, syntheses, cpa_results };
        self.0.report(&feature, usage).err().map(Failure::from)
    }

    fn watch(&self) -> Option<Failure> {
        self.0.watch().err().map(Failure::from)
    }

    fn checkin(&self) {
        self.0.checkin();
    }

    fn start_checkin(&self, timeout_ms: u64) -> Outcome<Operation> {
        self.0.announced_checkin(Duration::from_millis(timeout_ms)).map(Operation::from).into()
    }
}

#[pymethods]
impl Operation {
    /// Whether the operation has succeeded. After `True` or a failure, don't ask again.
    fn poll(&self) -> Outcome<bool> {
        let result = self.0.get().and_then(|poll| locked(poll)().transpose());
        result.map(|done| done.is_some()).into()
    }
}

impl Operation {
    fn new(poll: impl FnMut() -> Option<Result<(), SdkError>> + Send + 'static) -> Self {
        Self(ProcessLocal::new(Mutex::new(Box::new(poll))))
    }
}

impl From<PendingResult<()>> for Operation {
    fn from(mut pending: PendingResult<()>) -> Self {
        Self::new(move || pending.wait_for(Duration::ZERO))
    }
}

#[pymethods]
impl PendingCheck {
    /// `None` until the check has ended. After that, don't ask again.
    fn poll(&self) -> Outcome<Option<Check>> {
        let result =
            self.0.get().and_then(|pending| locked(pending).wait_for(Duration::ZERO).transpose());
        result.map(|check| check.map(Check::from)).into()
    }
}

#[pymethods]
impl PendingSites {
    /// Like `PendingCheck::poll`.
    fn poll(&self) -> Outcome<Option<Sites>> {
        let result =
            self.0.get().and_then(|pending| locked(pending).wait_for(Duration::ZERO).transpose());
        result.map(|sites| sites.map(Sites)).into()
    }
}

#[pymethods]
impl Sites {
    fn get(&self, index: usize) -> Option<Site> {
        let SiteCheck { site, reach, detail, .. } = self.0.get(index)?.clone();
        Some(Site { site, reach: reach.name(), detail })
    }
}

impl From<ClusterCheck> for Check {
    fn from(check: ClusterCheck) -> Self {
        let ClusterCheck { address, cluster_id, site, is_vendor_verified, is_provisional, .. } =
            check;
        let features: Vec<_> = check.features.into_iter().map(|feature| feature.name).collect();
        Self {
            address,
            cluster_id,
            site,
            is_vendor_verified,
            is_provisional,
            features: features.join(" "),
        }
    }
}

impl Event {
    fn new(py: Python<'_>, event: ClientEvent) -> PyResult<Self> {
        let (kind, number, value) = match event {
            ClientEvent::Answered { ticket, answer } => {
                ("answered", ticket, Outcome::from(answer.map(NativeLicense)).into_py_any(py)?)
            }
            ClientEvent::Changed { license, is_valid } => {
                ("changed", license, is_valid.into_py_any(py)?)
            }
            ClientEvent::CheckinEnded { license } => ("checkin_ended", license, py.None()),
            ClientEvent::Logged { level, text } => ("logged", level as u64, text.into_py_any(py)?),
        };
        Ok(Self { kind, number, value })
    }
}

impl<T> From<Result<T, SdkError>> for Outcome<T> {
    fn from(result: Result<T, SdkError>) -> Self {
        result.map_or_else(|error| Self::Failed(error.into()), Self::Done)
    }
}

impl From<SdkError> for Failure {
    fn from(error: SdkError) -> Self {
        park_if_terminating();
        let text = error.to_string();
        let kind = match error {
            SdkError::Denied(denial) => {
                return Self {
                    kind: "Denied",
                    text,
                    reason: denial.reason_name(),
                    rule: denial.rule().map(rule_name),
                    retry_after_ms: denial.retry_after_ms,
                    feature: denial.feature,
                    units_in_use: denial.units_in_use,
                    units_frozen: denial.units_frozen,
                    units_entitled: denial.units_entitled,
                };
            }
            SdkError::Unavailable(_) => "Unavailable",
            SdkError::Overloaded(_) => "Overloaded",
            SdkError::Invalid(_) => "Invalid",
            SdkError::Closed => "Closed",
            SdkError::Forked => "Forked",
            // The caller of a canceled checkout has its own exception already.
            SdkError::Canceled | SdkError::Internal(_) => "LeaseholdError",
        };
        Self { kind, text, ..Self::default() }
    }
}

fn byte_strings(list: &Bound<'_, PyList>) -> PyResult<Vec<Vec<u8>>> {
    list.iter().map(|item| Ok(item.cast::<PyBytes>()?.as_bytes().to_vec())).collect()
}

fn path_or_pem(value: &Bound<'_, PyAny>) -> PyResult<(Option<PathBuf>, Option<Vec<u8>>)> {
    match value.cast::<PyBytes>() {
        Ok(pem) => Ok((None, Some(pem.as_bytes().to_vec()))),
        Err(_) => Ok((value.extract()?, None)),
    }
}
