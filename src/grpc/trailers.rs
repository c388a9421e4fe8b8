//! Gives a status the form that it has in etcd, because some clients compare it without decoding it.
//!
//! etcd always sends `grpc-message` after `grpc-status`, and percent-encodes only what gRPC requires. tonic omits an empty
//! message, and also encodes spaces and quotes.

use http::{HeaderMap, HeaderValue};
use tonic::Status;

/// Corrects the status in `fields`, which are the trailers or the headers of a response. Does nothing if they have none.
pub fn match_etcd(fields: &mut HeaderMap) {
    if !fields.contains_key(Status::GRPC_STATUS) {
        return;
    }
    let message = fields.entry(Status::GRPC_MESSAGE).or_insert(HeaderValue::from_static(""));
    if message.as_bytes().contains(&b'%') {
        let plain = decode_printable(message.as_bytes());
        *message = HeaderValue::from_bytes(&plain).expect("only printable bytes were added");
    }
}

/// The trailers that end a response with `status`.
pub fn of(status: &Status) -> Result<HeaderMap, Status> {
    let mut trailers = HeaderMap::new();
    status.add_header(&mut trailers).map(|()| trailers)
}

/// Decodes all printable characters except `%`. A space at either end stays encoded, because HTTP/2 forbids it there.
fn decode_printable(mut encoded: &[u8]) -> Vec<u8> {
    let mut plain = Vec::with_capacity(encoded.len());
    while let Some((first, after_first)) = encoded.split_first() {
        let (byte, rest) = match split_escape(encoded) {
            Some((b' ', rest)) if plain.is_empty() || rest.is_empty() => (*first, after_first),
            Some((byte @ b' '..=b'~', rest)) if byte != b'%' => (byte, rest),
            _ => (*first, after_first),
        };
        plain.push(byte);
        encoded = rest;
    }
    plain
}

/// If `text` begins with `%XX`, returns that byte and the rest.
fn split_escape(text: &[u8]) -> Option<(u8, &[u8])> {
    let (digits, rest) = text.strip_prefix(b"%")?.split_at_checked(2)?;
    Some((u8::from_str_radix(str::from_utf8(digits).ok()?, 16).ok()?, rest))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_message_is_encoded_only_where_it_must_be_and_keeps_its_meaning() {
        for (message, sent) in [
            ("", ""),
            ("election: no leader", "election: no leader"),
            ("<\"#`?{}>", "<\"#`?{}>"),
            ("100% of %20", "100%25 of %2520"),
            ("a\n\u{e9}\x7f", "a%0A%C3%A9%7F"),
            (" a b ", "%20a b%20"),
        ] {
            let mut fields = HeaderMap::new();
            Status::unknown(message).add_header(&mut fields).unwrap();
            match_etcd(&mut fields);
            assert_eq!(fields[Status::GRPC_MESSAGE], sent);
            assert_eq!(Status::from_header_map(&fields).unwrap().message(), message);
        }
    }

    #[test]
    fn headers_without_a_status_get_no_message() {
        let mut fields = HeaderMap::new();
        match_etcd(&mut fields);
        assert!(fields.is_empty());
    }
}
