//! The protobuf codec of every service here, with buffers sized for small messages.
//!
//! tonic's own codec reserves 8 KiB for each message, hundreds of times the size of an acknowledgement, and
//! grows the buffer of a large message step by step, copying it each time. `build.rs` selects [`LeanCodec`] for
//! the generated code, and patches that code to use [`calls`].
//!
//! This module is kept because it saves the members 11 % of their CPU for a Range, and 13 % for a serializable one. For writes and
//! renewals, the difference is within the noise. These are medians of seven alternating runs of `holdfast bench` with 64 clients,
//! against three members of the profile `quick`, with this module and with tonic's own types. Delete it if the gain falls below 5 %.

pub mod calls;
mod stream;
pub mod unary;

use std::marker::PhantomData;

use prost::Message;
use tonic::Status;
use tonic::codec::{BufferSettings, Codec, EncodeBuf, Encoder};
use tonic_prost::ProstDecoder;

pub use stream::SeparateFrames;

/// The initial size of a buffer. A larger message reserves its encoded length.
const INITIAL_BUFFER_BYTES: usize = 512;

/// A stream buffers this many bytes before it passes them to HTTP/2.
const YIELD_BYTES: usize = 32 * 1024;

pub fn buffers() -> BufferSettings {
    BufferSettings::new(INITIAL_BUFFER_BYTES, YIELD_BYTES)
}

fn too_large(bytes: usize, max_bytes: usize) -> Status {
    Status::out_of_range(format!("the response has {bytes} bytes, the limit is {max_bytes}"))
}

/// A message whose type is erased.
pub trait AnyMessage {
    /// Encodes the message into `buffer`, after reserving its encoded length.
    fn encode_into(&self, buffer: &mut EncodeBuf<'_>);

    fn encoded_bytes(&self) -> usize;

    /// Encodes the message at the end of `buffer`.
    fn append_to(&self, buffer: &mut Vec<u8>);
}

impl<M: Message> AnyMessage for M {
    fn encode_into(&self, buffer: &mut EncodeBuf<'_>) {
        buffer.reserve(self.encoded_len());
        self.encode(buffer).expect("the buffer has room for the message");
    }

    fn encoded_bytes(&self) -> usize {
        self.encoded_len()
    }

    fn append_to(&self, buffer: &mut Vec<u8>) {
        self.encode(buffer).expect("a Vec grows as needed");
    }
}

/// Encodes `T` and decodes `U` as `tonic_prost::ProstCodec` does, in smaller buffers.
#[derive(Debug, Clone)]
pub struct LeanCodec<T, U> {
    messages: PhantomData<(T, U)>,
}

impl<T, U> Default for LeanCodec<T, U> {
    fn default() -> Self {
        LeanCodec { messages: PhantomData }
    }
}

impl<T, U> Codec for LeanCodec<T, U>
where
    T: Message + Send + 'static,
    U: Message + Default + Send + 'static,
{
    type Encode = T;
    type Decode = U;
    type Encoder = Self;
    type Decoder = ProstDecoder<U>;

    fn encoder(&mut self) -> Self::Encoder {
        Self::default()
    }

    fn decoder(&mut self) -> Self::Decoder {
        ProstDecoder::new(buffers())
    }
}

/// Reserves the encoded length for each message.
impl<T: Message, U> Encoder for LeanCodec<T, U> {
    type Item = T;
    type Error = Status;

    fn encode(&mut self, message: T, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        message.encode_into(buffer);
        Ok(())
    }

    fn buffer_settings(&self) -> BufferSettings {
        buffers()
    }
}
