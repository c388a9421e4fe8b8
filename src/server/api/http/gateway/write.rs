//! Converts protobuf to JSON, with etcd's format.
//!
//! Fields have the names from the `.proto` files. 64-bit numbers are strings, bytes are base64, and enums are
//! names. Default values are not encoded in protobuf, so they are omitted in JSON, too.
//!
//! This needs no decoded message. `prost-reflect` 0.16 builds one, which the memory budget does not count. For a range of 10,000
//! keys in 0.9 MB it took 21 ms and 11 MB of heap, and this code 3 ms and 3 MB (optimized, best of nine alternating rounds).

use base64::engine::{Engine, general_purpose::STANDARD};
use prost::encoding::{WireType, decode_key, decode_varint};

use holdfast_messages::pb::schema::{Field, Kind, Message};

/// The bytes are not a valid message. Responses of our own services are always valid.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Malformed;

/// Appends `bytes`, an encoded `message`, to `json`.
///
/// Reads the bytes once, in the order that prost writes: by field number, with the items of a repeated field
/// together.
///
/// # Errors
///
/// If the bytes are not in the form that prost produces. The content of `json` is then invalid.
pub fn write(message: &Message, mut bytes: &[u8], json: &mut String) -> Result<(), Malformed> {
    json.push('{');
    let mut last: Option<&Field> = None;
    while !bytes.is_empty() {
        let (number, wire_type) = decode_key(&mut bytes).map_err(|_| Malformed)?;
        let varint = |bytes: &mut &[u8]| decode_varint(bytes).map_err(|_| Malformed);
        let value = match wire_type {
            WireType::Varint => Raw::Number(varint(&mut bytes)?),
            WireType::LengthDelimited => {
                let length = usize::try_from(varint(&mut bytes)?).map_err(|_| Malformed)?;
                let (value, rest) = bytes.split_at_checked(length).ok_or(Malformed)?;
                bytes = rest;
                Raw::Bytes(value)
            }
            _ => return Err(Malformed),
        };
        let field = message.fields.iter().find(|field| field.number == number).ok_or(Malformed)?;
        match last {
            Some(last) if last.number == number && field.is_list => json.push(','),
            _ => {
                if last.is_some_and(|last| last.is_list) {
                    json.push(']');
                }
                json.push_str(if last.is_some() { ",\"" } else { "\"" });
                json.push_str(field.name);
                json.push_str(if field.is_list { "\":[" } else { "\":" });
            }
        }
        last = Some(field);
        match (&field.kind, value) {
            (Kind::Int64 | Kind::Uint64 | Kind::Uint32, Raw::Bytes(packed)) if field.is_list => {
                write_packed(&field.kind, packed, json)?;
            }
            (kind, value) => write_value(kind, value, json)?,
        }
    }
    json.push_str(if last.is_some_and(|last| last.is_list) { "]}" } else { "}" });
    Ok(())
}

enum Raw<'a> {
    Number(u64),
    Bytes(&'a [u8]),
}

/// Appends the items of a list of numbers, which is one value in protobuf.
fn write_packed(kind: &Kind, mut packed: &[u8], json: &mut String) -> Result<(), Malformed> {
    loop {
        let number = decode_varint(&mut packed).map_err(|_| Malformed)?;
        write_value(kind, Raw::Number(number), json)?;
        if packed.is_empty() {
            return Ok(());
        }
        json.push(',');
    }
}

fn write_value(kind: &Kind, value: Raw<'_>, json: &mut String) -> Result<(), Malformed> {
    match (kind, value) {
        (Kind::Bool, Raw::Number(value)) => {
            json.push_str(if value == 0 { "false" } else { "true" })
        }
        (Kind::Int64, Raw::Number(value)) => quote(&value.cast_signed().to_string(), json),
        (Kind::Uint64, Raw::Number(value)) => quote(&value.to_string(), json),
        (Kind::Uint32, Raw::Number(value)) => json.push_str(&value.to_string()),
        (Kind::Enum(values), Raw::Number(value)) => {
            let value = value.cast_signed();
            match values.iter().find(|(number, _)| i64::from(*number) == value) {
                Some((_, name)) => quote(name, json),
                None => json.push_str(&value.to_string()),
            }
        }
        (Kind::String, Raw::Bytes(value)) => {
            let text = str::from_utf8(value).map_err(|_| Malformed)?;
            json.push_str(&escaped(text));
        }
        (Kind::Bytes, Raw::Bytes(value)) => {
            json.push('"');
            STANDARD.encode_string(value, json);
            json.push('"');
        }
        (Kind::Message(message), Raw::Bytes(value)) => write(message, value, json)?,
        _ => return Err(Malformed),
    }
    Ok(())
}

/// Appends `text` in quotes. It must not need escapes.
fn quote(text: &str, json: &mut String) {
    json.extend(["\"", text, "\""]);
}

/// Formats `text` as a JSON string with quotes.
pub fn escaped(text: &str) -> String {
    serde_json::to_string(text).expect("serializing a string cannot fail")
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_messages::pb::etcdserverpb::{
        AlarmMember, AlarmResponse, HashResponse, LeaseLeasesResponse, LeaseStatus, RangeResponse,
        ResponseHeader,
    };
    use holdfast_messages::pb::mvccpb::KeyValue;
    use holdfast_messages::pb::schema::Method;

    fn json(method: &str, message: &impl prost::Message) -> Result<String, Malformed> {
        let mut json = String::new();
        let kind = Method::find(method).unwrap().output;
        write(kind, &message.encode_to_vec(), &mut json).map(|()| json)
    }

    #[test]
    fn a_response_is_formatted_like_etcds() {
        let header = ResponseHeader { cluster_id: u64::MAX, revision: -1, ..Default::default() };
        let pair =
            |key: &'static str| KeyValue { key: key.into(), version: 1, ..Default::default() };
        let range = RangeResponse {
            header: Some(header),
            kvs: vec![pair("foo"), pair("fo")],
            more: true,
            count: 3,
        };
        assert_eq!(
            json("etcdserverpb.KV/Range", &range).unwrap(),
            "{\"header\":{\"cluster_id\":\"18446744073709551615\",\"revision\":\"-1\"},\
             \"kvs\":[{\"key\":\"Zm9v\",\"version\":\"1\"},{\"key\":\"Zm8=\",\"version\":\"1\"}],\
             \"more\":true,\"count\":\"3\"}"
        );
    }

    #[test]
    fn a_list_may_be_last_and_a_message_empty() {
        let leases = vec![LeaseStatus::default(), LeaseStatus { id: 7 }];
        let answer = LeaseLeasesResponse { header: Some(ResponseHeader::default()), leases };
        let expected = r#"{"header":{},"leases":[{},{"ID":"7"}]}"#;
        assert_eq!(json("etcdserverpb.Lease/LeaseLeases", &answer).unwrap(), expected);
        assert_eq!(json("etcdserverpb.KV/Range", &RangeResponse::default()).unwrap(), "{}");
    }

    #[test]
    fn numbers_of_32_bits_are_numbers_and_enums_are_names_if_they_have_one() {
        let hash = HashResponse { hash: u32::MAX, header: None };
        assert_eq!(json("etcdserverpb.Maintenance/Hash", &hash).unwrap(), r#"{"hash":4294967295}"#);
        let alarm = |alarm| AlarmMember { alarm, member_id: 0 };
        let alarms = AlarmResponse { header: None, alarms: vec![alarm(1), alarm(-9)] };
        assert_eq!(
            json("etcdserverpb.Maintenance/Alarm", &alarms).unwrap(),
            r#"{"alarms":[{"alarm":"NOSPACE"},{"alarm":-9}]}"#
        );
    }
}
