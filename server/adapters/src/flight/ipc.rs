//! Frames Arrow schemas and record batches as Flight messages.

use super::proto::FlightData;
use arrow_array::RecordBatch;
use arrow_ipc::writer::{DictionaryTracker, EncodedData, IpcDataGenerator, IpcWriteOptions, write_message};
use arrow_schema::Schema;
use bytes::Bytes;

/// The first message of a stream.
pub fn schema_message(schema: &Schema) -> FlightData {
    let tracker = &mut DictionaryTracker::new(false);
    let options = IpcWriteOptions::default();
    let encoded = IpcDataGenerator::default().schema_to_bytes_with_dictionary_tracker(schema, tracker, &options);
    FlightData { header: encoded.ipc_message.into(), ..FlightData::default() }
}

/// A [`schema_message`] as `GetFlightInfo` and `GetSchema` return it.
pub fn schema_bytes(message: &FlightData) -> Bytes {
    let encoded = EncodedData { ipc_message: message.header.to_vec(), arrow_data: Vec::new() };
    let mut bytes = Vec::new();
    write_message(&mut bytes, encoded, &IpcWriteOptions::default()).expect("writing to memory");
    bytes.into()
}

/// `batch` has no dictionaries.
pub fn batch_message(batch: &RecordBatch) -> FlightData {
    let tracker = &mut DictionaryTracker::new(false);
    let options = IpcWriteOptions::default();
    let encoded = IpcDataGenerator::default().encode(batch, tracker, &options, &mut Default::default());
    let (_, encoded) = encoded.expect("arrays without dictionaries or compression always encode");
    FlightData { header: encoded.ipc_message.into(), body: encoded.arrow_data.into(), ..FlightData::default() }
}
