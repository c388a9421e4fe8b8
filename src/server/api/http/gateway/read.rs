//! Converts JSON to protobuf, and accepts everything that etcd accepts.
//!
//! A field can have either of its two names, and `null` omits it. 64-bit numbers can be strings. Bytes are
//! base64 with either alphabet, with or without padding. Unknown fields and unknown enum names are ignored.
//! Duplicate fields are rejected.
//!
//! `prost-reflect` 0.16 cannot do this job. Unlike etcd, it refuses line breaks in base64, which the program `base64` inserts, and
//! accepts duplicates. It also builds a tree first: for a transaction of 200,000 puts in 5.8 MB, which a member must read to refuse
//! it, its heap grew by 291 MB, and that of this code by 3 MB.

use std::fmt;

use base64::alphabet::{Alphabet, STANDARD, URL_SAFE};
use base64::engine::{DecodePaddingMode, Engine, GeneralPurpose, GeneralPurposeConfig};
use prost::encoding::{WireType, encode_key, encode_varint};
use serde::Deserializer;
use serde::de::{DeserializeSeed, Error, IgnoredAny, MapAccess, SeqAccess, Visitor};

use holdfast_messages::pb::schema::{Field, Kind, Message};

/// Above this limit, floating-point numbers cannot represent every integer.
const MAX_EXACT_INTEGER: f64 = 9_007_199_254_740_992.0;

/// The limit of the reason in an error, which quotes the invalid value.
const MAX_SHOWN_BYTES: usize = 256;

/// The beginning of the error text for an unexpected token.
const UNEXPECTED: &str = "unexpected token";

/// Appends the JSON object `json` to `bytes` as a `message`.
///
/// # Errors
///
/// The error text of etcd, with the position after the error.
pub fn read(message: &'static Message, json: &[u8], bytes: &mut Vec<u8>) -> Result<(), String> {
    let mut reader = serde_json::Deserializer::from_slice(json);
    Object { message, bytes }.deserialize(&mut reader).map_err(|error| {
        let (line, column) = (error.line(), error.column());
        let text = error.to_string();
        let place = format!(" at line {line} column {column}");
        let text = text.strip_suffix(&place).unwrap_or(&text);
        let kind = if text.starts_with(UNEXPECTED) { "syntax error " } else { "" };
        let shown = &text[..text.floor_char_boundary(MAX_SHOWN_BYTES)];
        let rest = if shown.len() < text.len() { "..." } else { "" };
        format!("proto: {kind}(line {line}:{column}): {shown}{rest}")
    })
}

struct Object<'a> {
    message: &'static Message,
    bytes: &'a mut Vec<u8>,
}

impl<'de> DeserializeSeed<'de> for Object<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, reader: D) -> Result<(), D::Error> {
        reader.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Object<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<(), A::Error> {
        let mut seen = Vec::new();
        while let Some(field) = map.next_key_seed(Name(self.message))? {
            let Some(field) = field else {
                map.next_value::<IgnoredAny>()?;
                continue;
            };
            if seen.contains(&field.name) {
                return Err(A::Error::custom(format!("duplicate field {:?}", field.name)));
            }
            seen.push(field.name);
            let before = self.bytes.len();
            map.next_value_seed(Value { field, is_item: false, bytes: self.bytes })?;
            if self.bytes.len() == before {
                continue;
            }
            if let Some(oneof) = field.oneof {
                if seen.contains(&oneof) {
                    let text =
                        format!("error parsing {:?}, oneof {oneof} is already set", field.name);
                    return Err(A::Error::custom(text));
                }
                seen.push(oneof);
            }
        }
        Ok(())
    }
}

/// Deserializes a JSON key into the message's field of that name.
struct Name(&'static Message);

impl<'de> DeserializeSeed<'de> for Name {
    type Value = Option<&'static Field>;

    fn deserialize<D: Deserializer<'de>>(self, reader: D) -> Result<Self::Value, D::Error> {
        reader.deserialize_str(self)
    }
}

impl Visitor<'_> for Name {
    type Value = Option<&'static Field>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a name")
    }

    fn visit_str<E: Error>(self, name: &str) -> Result<Self::Value, E> {
        Ok(self.0.fields.iter().find(|field| field.name == name || field.json_name == name))
    }
}

/// The value of a field, or an item of a repeated field.
struct Value<'a> {
    field: &'static Field,
    is_item: bool,
    bytes: &'a mut Vec<u8>,
}

enum Scalar<'a> {
    Bool(bool),
    Integer(i128),
    Float(f64),
    Text(&'a str),
}

impl<'de> DeserializeSeed<'de> for Value<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, reader: D) -> Result<(), D::Error> {
        reader.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Value<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "a value for {} field {}", self.field.kind.name(), self.field.json_name)
    }

    fn visit_unit<E: Error>(self) -> Result<(), E> {
        if self.is_item { Err(self.invalid_value("null")) } else { Ok(()) }
    }

    fn visit_bool<E: Error>(self, value: bool) -> Result<(), E> {
        self.put(Scalar::Bool(value), value)
    }

    fn visit_i64<E: Error>(self, value: i64) -> Result<(), E> {
        self.put(Scalar::Integer(value.into()), value)
    }

    fn visit_u64<E: Error>(self, value: u64) -> Result<(), E> {
        self.put(Scalar::Integer(value.into()), value)
    }

    fn visit_f64<E: Error>(self, value: f64) -> Result<(), E> {
        self.put(Scalar::Float(value), value)
    }

    fn visit_str<E: Error>(self, value: &str) -> Result<(), E> {
        let shown = &value[..value.floor_char_boundary(MAX_SHOWN_BYTES)];
        self.put(Scalar::Text(value), format_args!("{shown:?}"))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<(), A::Error> {
        if self.is_item || !self.field.is_list {
            return Err(self.invalid_value("["));
        }
        let Value { field, bytes, .. } = self;
        while items.next_element_seed(Value { field, is_item: true, bytes })?.is_some() {}
        Ok(())
    }

    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<(), A::Error> {
        match self.field.kind {
            Kind::Message(message) if self.is_item == self.field.is_list => {
                let mut inner = Vec::new();
                Object { message, bytes: &mut inner }.visit_map(map)?;
                self.write_bytes(&inner);
                Ok(())
            }
            _ => Err(self.invalid_value("{")),
        }
    }
}

impl Value<'_> {
    /// Encodes `value`. Errors show it as `shown`.
    fn put<E: Error>(self, value: Scalar<'_>, shown: impl fmt::Display) -> Result<(), E> {
        if self.is_item != self.field.is_list {
            return Err(self.invalid_value(shown));
        }
        let number = match (&self.field.kind, value) {
            (Kind::Bool, Scalar::Bool(value)) => Some(value.into()),
            (Kind::String, Scalar::Text(text)) => {
                self.write_bytes(text.as_bytes());
                return Ok(());
            }
            (Kind::Bytes, Scalar::Text(text)) => match decode_base64(text) {
                Some(bytes) => {
                    self.write_bytes(&bytes);
                    return Ok(());
                }
                None => None,
            },
            (Kind::Enum(values), Scalar::Text(name)) => {
                match values.iter().find(|(_, known)| *known == name) {
                    Some((number, _)) => Some(i64::from(*number).cast_unsigned()),
                    None => return Ok(()),
                }
            }
            (Kind::Enum(_), value) => to_integer(value)
                .and_then(|number| i32::try_from(number).ok())
                .map(|number| i64::from(number).cast_unsigned()),
            (Kind::Int64, value) => to_integer(value)
                .and_then(|number| i64::try_from(number).ok())
                .map(i64::cast_unsigned),
            (Kind::Uint64, value) => to_integer(value).and_then(|number| number.try_into().ok()),
            (Kind::Uint32, value) => {
                to_integer(value).and_then(|number| u32::try_from(number).ok()).map(u64::from)
            }
            _ => None,
        };
        let Some(number) = number else { return Err(self.invalid_value(shown)) };
        encode_key(self.field.number, WireType::Varint, self.bytes);
        encode_varint(number, self.bytes);
        Ok(())
    }

    fn write_bytes(self, value: &[u8]) {
        encode_key(self.field.number, WireType::LengthDelimited, self.bytes);
        encode_varint(value.len() as u64, self.bytes);
        self.bytes.extend_from_slice(value);
    }

    fn invalid_value<E: Error>(&self, shown: impl fmt::Display) -> E {
        let Field { kind, json_name, .. } = self.field;
        if matches!(kind, Kind::Message(_)) || self.is_item != self.field.is_list {
            return E::custom(format!("{UNEXPECTED} {shown}"));
        }
        E::custom(format!("invalid value for {} field {json_name}: {shown}", kind.name()))
    }
}

/// Converts `value` into an integer. Accepts strings and exponents.
fn to_integer(value: Scalar<'_>) -> Option<i128> {
    match value {
        Scalar::Bool(_) => None,
        Scalar::Integer(number) => Some(number),
        // The range check guarantees that the conversion is exact.
        Scalar::Float(number) => {
            (number.fract() == 0.0 && number.abs() <= MAX_EXACT_INTEGER).then_some(number as i128)
        }
        Scalar::Text(text) => {
            if text.trim() != text {
                return None;
            }
            let number: serde_json::Number = serde_json::from_str(text).ok()?;
            to_integer(match (number.as_i128(), number.as_f64()) {
                (Some(number), _) => Scalar::Integer(number),
                (None, number) => Scalar::Float(number?),
            })
        }
    }
}

/// Decodes base64 like Go: ignores line breaks and unused bits at the end.
fn decode_base64(text: &str) -> Option<Vec<u8>> {
    const fn engine(alphabet: &Alphabet, padding: DecodePaddingMode) -> GeneralPurpose {
        let config = GeneralPurposeConfig::new()
            .with_decode_allow_trailing_bits(true)
            .with_decode_padding_mode(padding);
        GeneralPurpose::new(alphabet, config)
    }
    const ENGINES: [[GeneralPurpose; 2]; 2] = [
        [
            engine(&STANDARD, DecodePaddingMode::RequireCanonical),
            engine(&STANDARD, DecodePaddingMode::RequireNone),
        ],
        [
            engine(&URL_SAFE, DecodePaddingMode::RequireCanonical),
            engine(&URL_SAFE, DecodePaddingMode::RequireNone),
        ],
    ];
    let is_url_safe = text.contains(['-', '_']);
    let is_unpadded = !text.len().is_multiple_of(4);
    let engine = &ENGINES[usize::from(is_url_safe)][usize::from(is_unpadded)];
    if text.contains(['\r', '\n']) {
        engine.decode(text.replace(['\r', '\n'], "")).ok()
    } else {
        engine.decode(text).ok()
    }
}

#[cfg(test)]
mod tests {
    use prost::Message as _;

    use super::*;
    use holdfast_messages::pb::etcdserverpb::compare::TargetUnion;
    use holdfast_messages::pb::etcdserverpb::{LeaseGrantRequest, RangeRequest, TxnRequest};
    use holdfast_messages::pb::schema::Method;

    fn bytes(method: &str, json: &str) -> Result<Vec<u8>, String> {
        let mut bytes = Vec::new();
        read(Method::find(method).unwrap().input, json.as_bytes(), &mut bytes).map(|()| bytes)
    }

    fn range(json: &str) -> Result<RangeRequest, String> {
        bytes("etcdserverpb.KV/Range", json).map(|it| RangeRequest::decode(&it[..]).unwrap())
    }

    #[test]
    fn a_field_accepts_its_proto_and_json_names() {
        let expected =
            RangeRequest { key: "f".into(), range_end: "g".into(), limit: 5, ..Default::default() };
        for json in [
            r#"{"key":"Zg==","range_end":"Zw==","limit":"5"}"#,
            r#"{"limit":5,"rangeEnd":"Zw","key":"Zg","revision":null,"none":[{}]}"#,
        ] {
            assert_eq!(range(json), Ok(expected.clone()), "{json}");
        }
    }

    #[test]
    fn numbers_keep_every_digit_or_are_refused() {
        let limit = |text: &str| {
            let read = range(&format!("{{\"limit\":{text}}}"));
            read.ok().map(|range| range.limit)
        };
        for (text, number) in [
            ("9007199254740993", Some(9_007_199_254_740_993)),
            ("\"9223372036854775807\"", Some(i64::MAX)),
            ("-9223372036854775808", Some(i64::MIN)),
            ("9223372036854775808", None),
            ("12e2", Some(1_200)),
            ("-0", Some(0)),
            // No floating-point number has exactly this value.
            ("\"9007199254740993.0\"", None),
            ("1e17", None),
            ("1e999", None),
            ("0.5", None),
        ] {
            assert_eq!(limit(text), number, "{text}");
        }
    }

    #[test]
    fn a_default_value_still_selects_its_oneof_field() {
        let json = r#"{"compare":[{"version":0}],"success":[{"requestTxn":{}}]}"#;
        let txn = bytes("etcdserverpb.KV/Txn", json).unwrap();
        let txn = TxnRequest::decode(&txn[..]).unwrap();
        assert_eq!(txn.compare[0].target_union, Some(TargetUnion::Version(0)));
        assert!(txn.success[0].request.is_some());
    }

    #[test]
    fn names_in_capitals_are_kept() {
        let grant = bytes("etcdserverpb.Lease/LeaseGrant", r#"{"TTL":"60","ID":-1}"#).unwrap();
        let expected = LeaseGrantRequest { ttl: 60, id: -1 };
        assert_eq!(LeaseGrantRequest::decode(&grant[..]), Ok(expected));
    }

    #[test]
    fn errors_describe_the_invalid_input() {
        let refusal = |json: &str| range(json).unwrap_err();
        assert_eq!(
            refusal(r#"{"key":"Z"}"#),
            "proto: (line 1:10): invalid value for bytes field key: \"Z\""
        );
        assert_eq!(refusal("{\n\"key\""), "proto: (line 2:5): EOF while parsing an object");
        let deep = "{\"none\":".repeat(100_000);
        assert!(range(&deep).is_err());
        let deep = "{\"success\":[{\"request_txn\":".repeat(100_000);
        assert!(bytes("etcdserverpb.KV/Txn", &deep).unwrap_err().contains("recursion limit"));
    }

    #[test]
    fn an_error_quotes_only_the_start_of_a_long_value() {
        let long = "ä".repeat(10_000);
        for json in [format!(r#"{{"key":"{long}"}}"#), format!(r#""{long}""#)] {
            let refusal = range(&json).unwrap_err();
            assert!(refusal.len() < 300 && refusal.ends_with("ää..."), "{refusal}");
        }
    }

    #[test]
    fn transactions_can_be_nested_42_times() {
        let nested = |levels| {
            let (open, close) = (r#"{"success":[{"request_txn":"#, "}]}");
            let json = format!("{}{{}}{}", open.repeat(levels), close.repeat(levels));
            bytes("etcdserverpb.KV/Txn", &json)
        };
        TxnRequest::decode(&nested(42).unwrap()[..]).unwrap();
        assert!(nested(43).unwrap_err().contains("recursion limit"));
    }
}
