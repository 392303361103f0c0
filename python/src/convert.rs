//! Conversions between Python's values and the client's.

use bytes::Bytes;
use kvorum_api::{Actor, NodeId, ReadLevel, Stamp, StartCount, Version, units};
use kvorum_client::{ClientError, Condition, Cp, Delete, Entry, Keyspace, Put, RequestId, txn::Update};
use pyo3::{
    IntoPyObjectExt as _,
    call::PyCallArgs,
    exceptions::{PyTypeError, PyValueError},
    prelude::*,
    sync::PyOnceLock,
    types::{PyByteArray, PyBytes, PyString},
};
use std::{convert::Infallible, time::Duration};

/// A century. Longer times would overflow a deadline.
const SECONDS_MAX: f64 = 100.0 * 365.0 * 86_400.0;

/// Python's `None`; `()` would be the empty tuple.
pub const NONE: Option<bool> = None;

type Make = dyn for<'py> FnOnce(Python<'py>) -> PyResult<Bound<'py, PyAny>> + Send;

/// A Python object that is made later, by a thread that has the GIL.
pub struct Deferred(Box<Make>);

impl Deferred {
    pub fn new(value: impl for<'py> IntoPyObject<'py> + Send + 'static) -> Self {
        Deferred(Box::new(|py| value.into_bound_py_any(py)))
    }

    /// The result of calling `name` of the module `kvorum._records`.
    pub fn record(name: &'static str, arguments: impl for<'py> PyCallArgs<'py> + Send + 'static) -> Self {
        static RECORDS: PyOnceLock<Py<PyModule>> = PyOnceLock::new();
        Deferred(Box::new(move |py| {
            let records = RECORDS.get_or_try_init(py, || py.import("kvorum._records").map(Bound::unbind))?;
            records.bind(py).getattr(name)?.call1(arguments)
        }))
    }
}

impl<'py> IntoPyObject<'py> for Deferred {
    type Target = PyAny;
    type Output = Bound<'py, PyAny>;
    type Error = PyErr;

    fn into_pyobject(self, py: Python<'py>) -> PyResult<Self::Output> {
        (self.0)(py)
    }
}

/// A key or a value: `bytes`, or on the way in also `str` as UTF-8.
pub struct Data(pub Bytes);

impl FromPyObject<'_, '_> for Data {
    type Error = PyErr;

    fn extract(object: Borrowed<'_, '_, PyAny>) -> PyResult<Self> {
        if let Ok(bytes) = object.cast::<PyBytes>() {
            Ok(Data(Bytes::copy_from_slice(bytes.as_bytes())))
        } else if let Ok(text) = object.cast::<PyString>() {
            Ok(Data(Bytes::copy_from_slice(text.to_str()?.as_bytes())))
        } else if let Ok(bytes) = object.cast::<PyByteArray>() {
            Ok(Data(bytes.to_vec().into()))
        } else {
            let found = object.get_type().name()?;
            Err(PyTypeError::new_err(format!("keys and values are bytes or str, not {found}: encode it first")))
        }
    }
}

impl<'py> IntoPyObject<'py> for Data {
    type Target = PyBytes;
    type Output = Bound<'py, PyBytes>;
    type Error = Infallible;

    fn into_pyobject(self, py: Python<'py>) -> Result<Self::Output, Infallible> {
        Ok(PyBytes::new(py, &self.0))
    }
}

/// A number of seconds, or a `timedelta`.
pub struct Seconds(pub Duration);

impl FromPyObject<'_, '_> for Seconds {
    type Error = PyErr;

    fn extract(object: Borrowed<'_, '_, PyAny>) -> PyResult<Self> {
        let of_timedelta = |error: PyErr| object.call_method0("total_seconds").map_err(|_| error)?.extract::<f64>();
        match object.extract::<f64>().or_else(of_timedelta)? {
            seconds @ 0.0..=SECONDS_MAX => Ok(Seconds(Duration::from_secs_f64(seconds))),
            seconds => Err(invalid(format!("a time is between 0 seconds and 100 years, not {seconds} seconds"))),
        }
    }
}

pub fn invalid(message: impl Into<String>) -> PyErr {
    PyValueError::new_err(message.into())
}

pub fn level(text: &str) -> PyResult<ReadLevel> {
    use ReadLevel::{All, Bounded, Linearizable, Local, One, Quorum, Session};
    let level = match text.strip_prefix("bounded:") {
        Some(bound) => units::duration(bound).ok().map(Bounded),
        None => [Linearizable, Session, Local, One, Quorum, All].into_iter().find(|level| level.as_str() == text),
    };
    let levels = "linearizable, session, bounded:<time>, local, one, local_quorum, quorum or all";
    level.ok_or_else(|| invalid(format!("{text:?} is not a level: write {levels}")))
}

fn version(text: &[u8]) -> Option<Version> {
    let numbers: Vec<u64> =
        str::from_utf8(text).ok()?.split('-').map(|part| part.parse().ok()).collect::<Option<_>>()?;
    let [stamp, node, start] = numbers[..] else { return None };
    Some(Version { stamp: Stamp(stamp), actor: Actor { node: NodeId(node), start: StartCount(start) } })
}

/// The name of a keyword argument such as `if_value`, and its value.
pub type Test = (String, Data);

pub fn condition((name, Data(operand)): Test) -> PyResult<Condition> {
    match name.as_str() {
        "if_absent" => Ok(Condition::Absent),
        "if_present" => Ok(Condition::Present),
        "if_value" => Ok(Condition::Value(operand)),
        _ => version(&operand).map(Condition::Version).ok_or_else(|| invalid("if_version takes an entry's version")),
    }
}

pub fn ttl(Seconds(ttl): Seconds) -> PyResult<Duration> {
    if ttl.is_zero() { Err(invalid("ttl is 0: leave it out for a key that does not expire")) } else { Ok(ttl) }
}

pub fn update(update: Update, lifetime: Option<Seconds>) -> PyResult<Update> {
    Ok(lifetime.map(ttl).transpose()?.into_iter().fold(update, Update::ttl))
}

pub fn put(key: Data, value: Data, lifetime: Option<Seconds>, test: Option<Test>) -> PyResult<Put> {
    let mut put = Put::new(key.0, value.0);
    if let Some(lifetime) = lifetime {
        put = put.ttl(ttl(lifetime)?);
    }
    if let Some(test) = test {
        put = put.condition(condition(test)?);
    }
    Ok(put)
}

pub fn delete(key: Data, test: Option<Test>) -> PyResult<Delete> {
    let mut delete = Delete::new(key.0);
    if let Some(test) = test {
        delete = delete.condition(condition(test)?);
    }
    Ok(delete)
}

pub fn request_id(text: Option<&str>) -> PyResult<Option<RequestId>> {
    text.map(str::parse::<RequestId>).transpose().map_err(|error| invalid(error.to_string()))
}

/// The value alone, which must not be a collection that the caller could take for a string.
pub fn value(keyspace: &Keyspace<Cp>, entry: Option<Entry>) -> Result<Option<Data>, ClientError> {
    let Some(entry) = entry else { return Ok(None) };
    Ok(Some(Data(keyspace.bare_value(&entry)?.clone())))
}

/// An entry of a transaction, whose value may be left out.
pub fn txn_entry(found: Entry, is_value_omitted: bool) -> Deferred {
    if is_value_omitted {
        return Deferred::record("entry_without_value", (Data(found.key), found.version.to_string()));
    }
    entry(found)
}

pub fn entry(entry: Entry) -> Deferred {
    let collection = entry.collection();
    let Entry { key, value, values, version, expires_ms } = entry;
    let expires = expires_ms.map(|ms| ms as f64 / 1e3);
    if let Some(collection) = collection {
        let collection =
            Deferred::record("Collection", (collection.kind.name(), collection.count, collection.is_summary));
        let fields = (Data(key), Data(value), version.to_string(), expires, collection);
        return Deferred::record("collection_entry", fields);
    }
    let values = values.into_iter().map(Data).collect::<Vec<_>>();
    Deferred::record("Entry", (Data(key), Data(value), version.to_string(), expires, values))
}

/// An aware `datetime`.
pub fn time(unix_ms: u64) -> Deferred {
    Deferred::record("timestamp", (unix_ms.saturating_mul(1_000),))
}
