//! A gRPC codec that works like tonic's, but starts with small buffers.
//!
//! A manager holds thousands of streams that carry only an occasional heartbeat of a few bytes, and tonic's default
//! buffers start at 8 KiB in each direction. This codec's buffers grow as larger messages arrive.

use prost::Message;
use tonic::codec::{BufferSettings, Codec};
use tonic_prost::{ProstCodec, ProstDecoder, ProstEncoder};

const INITIAL_BUFFER_BYTES: usize = 512;
/// Ready messages are batched up to this many bytes before they are sent. The value is tonic's default.
const YIELD_THRESHOLD_BYTES: usize = 32 * 1024;

/// The codec that the generated clients and servers use.
#[derive(Clone, Copy, Debug)]
pub struct SmallCodec<T, U>(std::marker::PhantomData<(T, U)>);

impl<T, U> Default for SmallCodec<T, U> {
    fn default() -> Self {
        Self(std::marker::PhantomData)
    }
}

impl<T, U> Codec for SmallCodec<T, U>
where
    T: Message + Send + 'static,
    U: Message + Default + Send + 'static,
{
    type Encode = T;
    type Decode = U;
    type Encoder = ProstEncoder<T>;
    type Decoder = ProstDecoder<U>;

    fn encoder(&mut self) -> Self::Encoder {
        ProstCodec::<T, U>::raw_encoder(buffer_settings())
    }

    fn decoder(&mut self) -> Self::Decoder {
        ProstCodec::<T, U>::raw_decoder(buffer_settings())
    }
}

/// Returns the buffer sizes of [`SmallCodec`].
pub fn buffer_settings() -> BufferSettings {
    BufferSettings::new(INITIAL_BUFFER_BYTES, YIELD_THRESHOLD_BYTES)
}
