//! DNS questions for SRV records, and their responses (RFC 1035, RFC 2782).
//!
//! ```text
//! message   id u16, flags u16, the numbers of questions, answers and two other sections, each u16; the sections
//! question  name, type u16, class u16
//! answer    name, type u16, class u16, TTL u32, length u16, data
//! SRV data  priority u16, weight u16, port u16, name
//! name      labels, each after its length; ended by a zero, or by a pointer to the rest of the name
//! ```

const HEADER_BYTES: usize = 12;
const MAX_LABEL_BYTES: u8 = 63;
/// With the length of each label and the final zero.
const MAX_NAME_BYTES: usize = 255;
/// The high bits of a length that make it a pointer.
const POINTER: u8 = 0xC0;
/// Type SRV and class IN.
const SRV_IN: [u8; 4] = [0, 33, 0, 1];

const IS_RESPONSE: u16 = 0x8000;
const AUTHORITATIVE: u16 = 0x0400;
const TRUNCATED: u16 = 0x0200;
const RECURSION_DESIRED: u16 = 0x0100;
const RECURSION_AVAILABLE: u16 = 0x0080;
const RESPONSE_CODE: u16 = 0x000F;
/// The response code for a name that does not exist.
const NXDOMAIN: u16 = 3;

/// Why a response has no usable result. The text follows the address of the name server.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum ResponseError {
    #[error("it answers another question")]
    Unrelated,
    #[error("its answer is truncated")]
    Truncated,
    #[error("its answer is malformed")]
    Malformed,
    #[error("it answers with DNS error code {0}")]
    Code(u16),
    #[error("it does not resolve names for clients")]
    NoRecursion,
    #[error("a record has the target {0:?}, which is not HOST:PORT; correct the record")]
    Target(String),
}

/// The question for the SRV records of `name`, which has no final dot. `None` if it is not a domain name.
pub fn question(id: u16, name: &str) -> Option<Vec<u8>> {
    let mut bytes = [id, RECURSION_DESIRED, 1, 0, 0, 0].map(u16::to_be_bytes).concat();
    for label in name.split('.') {
        let length = u8::try_from(label.len()).ok();
        bytes.push(length.filter(|length| (1..=MAX_LABEL_BYTES).contains(length))?);
        bytes.extend(label.as_bytes());
    }
    bytes.push(0);
    (bytes.len() - HEADER_BYTES <= MAX_NAME_BYTES).then(|| [&bytes[..], &SRV_IN].concat())
}

/// The targets in the response to `question`, as `HOST:PORT` in lower case. Empty if the name has none.
pub fn targets(question: &[u8], response: &[u8]) -> Result<Vec<String>, ResponseError> {
    let field = |index: usize| u16_at(response, 2 * index).ok_or(ResponseError::Unrelated);
    let (flags, questions, answers) = (field(1)?, field(2)?, field(3)?);
    let code = flags & RESPONSE_CODE;
    let repeated = response.get(HEADER_BYTES..question.len());
    let is_related = match questions {
        // A server may omit the question when it has no answer to give.
        0 => code != 0 || flags & TRUNCATED != 0,
        1 => repeated.is_some_and(|it| it.eq_ignore_ascii_case(&question[HEADER_BYTES..])),
        _ => false,
    };
    if response[..2] != question[..2] || flags & IS_RESPONSE == 0 || !is_related {
        return Err(ResponseError::Unrelated);
    }
    match code {
        _ if flags & TRUNCATED != 0 => return Err(ResponseError::Truncated),
        NXDOMAIN => return Ok(Vec::new()),
        0 if answers == 0 && flags & (AUTHORITATIVE | RECURSION_AVAILABLE) == 0 => {
            return Err(ResponseError::NoRecursion);
        }
        0 => {}
        code => return Err(ResponseError::Code(code)),
    }
    let records = srv_records(response, question.len(), answers).ok_or(ResponseError::Malformed)?;
    // The target "." means that the service does not exist.
    let records = records.into_iter().filter(|(labels, _)| !labels.is_empty());
    records.map(|(labels, port)| target(&labels, port)).collect()
}

type Labels<'a> = Vec<&'a [u8]>;

/// The targets and ports in `count` answers from `at` on. Skips others, such as the aliases that led to them.
fn srv_records(response: &[u8], mut at: usize, count: u16) -> Option<Vec<(Labels<'_>, u16)>> {
    let mut found = Vec::new();
    for _ in 0..count {
        let (_, fields) = name_at(response, at)?;
        let data = fields + 10;
        at = data + usize::from(u16_at(response, fields + 8)?);
        let until_end = response.get(..at)?;
        if until_end[fields..].starts_with(&SRV_IN) {
            found.push((name_at(until_end, data + 6)?.0, u16_at(until_end, data + 4)?));
        }
    }
    Some(found)
}

/// A target becomes part of a URL, but DNS allows any byte in a label.
fn target(labels: &[&[u8]], port: u16) -> Result<String, ResponseError> {
    let target = format!("{}:{port}", String::from_utf8_lossy(&labels.join(&b'.')));
    let mut bytes = labels.iter().copied().flatten();
    match port != 0 && bytes.all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(byte)) {
        true => Ok(target.to_ascii_lowercase()),
        false => Err(ResponseError::Target(target)),
    }
}

/// The name that begins at `at`, and the offset after it.
fn name_at(bytes: &[u8], mut at: usize) -> Option<(Labels<'_>, usize)> {
    let (mut labels, mut name_bytes, mut end) = (Vec::new(), 1, None);
    // More steps than a label and a pointer for each part of the longest name mean a loop of pointers.
    for _ in 0..=MAX_NAME_BYTES {
        match *bytes.get(at)? {
            0 => return (name_bytes <= MAX_NAME_BYTES).then(|| (labels, end.unwrap_or(at + 1))),
            length @ 1..=MAX_LABEL_BYTES => {
                let next = at + 1 + usize::from(length);
                labels.push(bytes.get(at + 1..next)?);
                name_bytes += next - at;
                at = next;
            }
            POINTER.. => {
                end = end.or(Some(at + 2));
                at = usize::from(u16_at(bytes, at)? & !(u16::from(POINTER) << 8));
            }
            _ => return None,
        }
    }
    None
}

fn u16_at(bytes: &[u8], at: usize) -> Option<u16> {
    Some(u16::from_be_bytes(*bytes.get(at..)?.first_chunk()?))
}
