//! Fenced writes: metadata that lists the locks a client must hold for its write to succeed.
//!
//! Each value of `holdfast-fence` is `NAME=TOKEN`: the name of a lock and the decimal fencing token of its
//! holder. The last `=` separates them, so a name may contain others. Names that are not printable ASCII use
//! `holdfast-fence-bin` with the same format. All fences are checked when the write is applied.
//!
//! Only an exclusive holder passes these. `holdfast-fence-shared` and `holdfast-fence-shared-bin` let any holder pass.
//!
//! etcd ignores the metadata, and a proxy may remove it. So the answer says how many fences were checked.

use base64::Engine as _;
use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};
use bytes::Bytes;
use tonic::metadata::MetadataMap;
use tonic::{Response, Status};

use holdfast_state_machine::Fence;

use holdfast_grpc::status;

/// Metadata keys for text and for binary values.
pub const FENCE: &str = "holdfast-fence";
pub const FENCE_BINARY: &str = "holdfast-fence-bin";
pub const SHARED_FENCE: &str = "holdfast-fence-shared";
pub const SHARED_FENCE_BINARY: &str = "holdfast-fence-shared-bin";
/// The metadata key of an answer for the number of checked fences.
pub const FENCE_CHECKED: &str = "holdfast-fence-checked";

/// The encoding of binary metadata, with or without padding.
const BASE64: GeneralPurpose = GeneralPurpose::new(
    &base64::alphabet::STANDARD,
    GeneralPurposeConfig::new().with_decode_padding_mode(DecodePaddingMode::Indifferent),
);

/// The maximum number of fences for one write.
const MAX_FENCES: usize = 16;

/// The fences of one write.
pub(super) struct Fences {
    pub exclusive: Vec<Fence>,
    pub shared: Vec<Fence>,
}

impl Fences {
    /// # Errors
    ///
    /// As [`from_metadata`].
    pub fn from_metadata(metadata: &MetadataMap) -> Result<Fences, Status> {
        let shared = parse_all(metadata, SHARED_FENCE, SHARED_FENCE_BINARY)?;
        let fences = Fences { exclusive: from_metadata(metadata)?, shared };
        if fences.count() > MAX_FENCES {
            return Err(status::too_many_fences(MAX_FENCES));
        }
        Ok(fences)
    }

    pub fn count(&self) -> usize {
        self.exclusive.len() + self.shared.len()
    }
}

/// Parses the exclusive fences in the metadata. Without any, allocates nothing.
///
/// # Errors
///
/// INVALID_ARGUMENT for a malformed value, and for too many of them.
pub fn from_metadata(metadata: &MetadataMap) -> Result<Vec<Fence>, Status> {
    parse_all(metadata, FENCE, FENCE_BINARY)
}

fn parse_all(
    metadata: &MetadataMap,
    text_key: &str,
    binary_key: &str,
) -> Result<Vec<Fence>, Status> {
    let mut fences = Vec::new();
    for value in metadata.get_all(text_key) {
        fences.push(parse(value.as_bytes())?);
    }
    // gRPC allows a client or proxy to join the values of a binary key with commas.
    let joined = metadata.get_all_bin(binary_key).into_iter();
    for value in joined.flat_map(|it| it.as_encoded_bytes().split(|byte| *byte == b',')) {
        let bytes = BASE64.decode(value.trim_ascii());
        let bytes = bytes.map_err(|_| status::malformed_fence("it is not base64"))?;
        fences.push(parse(&bytes)?);
    }
    if fences.len() > MAX_FENCES {
        return Err(status::too_many_fences(MAX_FENCES));
    }
    Ok(fences)
}

fn parse(value: &[u8]) -> Result<Fence, Status> {
    let Some(equals) = value.iter().rposition(|byte| *byte == b'=') else {
        return Err(status::malformed_fence("there is no '='"));
    };
    let (name, digits) = (&value[..equals], &value[equals + 1..]);
    let token = std::str::from_utf8(digits).ok().and_then(|digits| digits.parse().ok());
    match token {
        Some(token) if token > 0 && digits[0].is_ascii_digit() => {
            Ok(Fence { name: Bytes::copy_from_slice(name), token })
        }
        _ => Err(status::malformed_fence("the token is not a positive decimal integer")),
    }
}

/// Adds to the answer of a write that its `fences` fences were checked, if it had any.
pub(super) fn confirm<T>(fences: usize, mut response: Response<T>) -> Response<T> {
    if fences > 0 {
        response.metadata_mut().insert(FENCE_CHECKED, fences.into());
    }
    response
}

#[cfg(test)]
mod tests {
    use tonic::Code;
    use tonic::metadata::{AsciiMetadataValue, BinaryMetadataValue};

    use super::*;

    fn text(values: &[&'static str]) -> MetadataMap {
        let mut metadata = MetadataMap::new();
        for value in values {
            metadata.append(FENCE, AsciiMetadataValue::from_static(value));
        }
        metadata
    }

    fn fence(name: &'static [u8], token: i64) -> Fence {
        Fence { name: Bytes::from_static(name), token }
    }

    #[test]
    fn fences_are_named_by_text_or_bytes_and_split_at_the_last_equals_sign() {
        assert_eq!(from_metadata(&MetadataMap::new()).unwrap(), []);
        let mut metadata = text(&["jobs=7", "a=b/c=8", "=9"]);
        metadata.append_bin(FENCE_BINARY, BinaryMetadataValue::from_bytes(b"\xff\0=10"));
        assert_eq!(
            from_metadata(&metadata).unwrap(),
            [fence(b"jobs", 7), fence(b"a=b/c", 8), fence(b"", 9), fence(b"\xff\0", 10)]
        );
    }

    #[test]
    fn a_malformed_fence_is_refused() {
        for value in ["", "jobs", "jobs=", "jobs=0", "jobs=-1", "jobs=+1", "jobs= 1", "7", "j=0x7"]
        {
            let refused = from_metadata(&text(&[value])).unwrap_err();
            assert_eq!(refused.code(), Code::InvalidArgument, "{value}");
        }
        let too_large = from_metadata(&text(&["jobs=9223372036854775808"])).unwrap_err();
        assert_eq!(too_large.code(), Code::InvalidArgument);
        assert_eq!(from_metadata(&text(&["a=1"; 16])).unwrap().len(), 16);
        assert_eq!(from_metadata(&text(&["a=1"; 17])).unwrap_err().code(), Code::InvalidArgument);
    }

    #[test]
    fn binary_fences_may_be_padded_and_joined_by_commas() {
        let mut headers = http::HeaderMap::new();
        headers.insert(FENCE_BINARY, "YWI9MQ==, YWI9Mg,Yz0z".parse().unwrap());
        let joined = from_metadata(&MetadataMap::from_headers(headers)).unwrap();
        assert_eq!(joined, from_metadata(&text(&["ab=1", "ab=2", "c=3"])).unwrap());
    }
}
