//! Detects the compression of archives and layers from their magic bytes, and decompresses them.
//!
//! The supported formats are the same as Docker's. The input may consist of several concatenated streams, as `pigz` and
//! `pzstd` write it, and all of them are read. `pzstd` also puts a skippable zstd frame before each stream.

use std::io::{self, BufReader, Cursor, Read};

use flate2::bufread::MultiGzDecoder;
use liblzma::bufread::XzDecoder;

const BUFFER_BYTES: usize = 128 << 10;
const MAX_MAGIC_LEN: u64 = 6;
/// Memory limit of the xz decoder, enough for `xz -9`. A forged header could otherwise request 4 GiB.
const XZ_MEMORY_LIMIT: u64 = 80 << 20;
const XZ_CONCATENATED: u32 = liblzma::stream::CONCATENATED;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CompressionFormat {
    Uncompressed,
    Gzip,
    Bzip2,
    Xz,
    Zstd,
}

impl CompressionFormat {
    pub(crate) fn detect(magic: &[u8]) -> Self {
        match magic {
            [0x1f, 0x8b, ..] => Self::Gzip,
            [b'B', b'Z', b'h', ..] => Self::Bzip2,
            [0xfd, b'7', b'z', b'X', b'Z', 0, ..] => Self::Xz,
            // The second pattern is the magic number of a skippable frame.
            [0x28, 0xb5, 0x2f, 0xfd, ..] | [0x50..=0x5f, 0x2a, 0x4d, 0x18, ..] => Self::Zstd,
            _ => Self::Uncompressed,
        }
    }
}

/// Detects the compression of `input`. Returns the format and a reader of the decompressed bytes.
pub(crate) fn decompress(
    mut input: impl Read + Send + 'static,
) -> io::Result<(CompressionFormat, Box<dyn Read + Send>)> {
    let mut magic = Vec::new();
    input.by_ref().take(MAX_MAGIC_LEN).read_to_end(&mut magic)?;
    let format = CompressionFormat::detect(&magic);
    let reader = Cursor::new(magic).chain(input);
    if format == CompressionFormat::Uncompressed {
        return Ok((format, Box::new(reader)));
    }
    let reader = BufReader::with_capacity(BUFFER_BYTES, reader);
    let decompressed: Box<dyn Read + Send> = match format {
        CompressionFormat::Uncompressed => Box::new(reader),
        CompressionFormat::Gzip => Box::new(MultiGzDecoder::new(reader)),
        CompressionFormat::Bzip2 => Box::new(bzip2::bufread::MultiBzDecoder::new(reader)),
        CompressionFormat::Xz => {
            let decoder =
                liblzma::stream::Stream::new_stream_decoder(XZ_MEMORY_LIMIT, XZ_CONCATENATED)?;
            Box::new(XzDecoder::new_stream(reader, decoder))
        }
        CompressionFormat::Zstd => Box::new(zstd::stream::read::Decoder::with_buffer(reader)?),
    };
    Ok((format, decompressed))
}

/// Returns a helpful error message for input that does not start with a tar header.
pub(crate) fn non_tar_error_message(magic: &[u8]) -> String {
    let format_name = match magic {
        [b'P', b'K', 3, 4, ..] => "zip",
        [b'7', b'z', 0xbc, 0xaf, ..] => "7z",
        [0x04, 0x22, 0x4d, 0x18, ..] => "lz4",
        [b'L', b'Z', b'I', b'P', ..] => "lzip",
        [0x1f, 0x9d, ..] => "compress",
        [0x5d, 0, 0, ..] => "lzma",
        _ => {
            return "it is no tar archive, plain or packed with gzip, bzip2, xz or zstd".to_owned();
        }
    };
    format!("it is packed with {format_name}: unpack it, or use gzip, bzip2, xz or zstd")
}
