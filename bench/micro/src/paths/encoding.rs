//! Measures command encoding and decoding. A log entry is encoded once when it is proposed, and
//! decoded on every replica that applies it.

use std::hint::black_box;

use kontiki_bench::Failure;
use kontiki_types::{Command, Version, encoding};

use super::{Operation, command, session, source};

pub(super) fn encode() -> Result<Box<dyn Operation>, Failure> {
    let command = command(&mut source(), session(Version(1)), 1);
    Ok(Box::new(move || {
        black_box(encoding::encode(black_box(&command)));
        Ok(())
    }))
}

pub(super) fn decode() -> Result<Box<dyn Operation>, Failure> {
    let bytes = encoding::encode(&command(&mut source(), session(Version(1)), 1));
    Ok(Box::new(move || {
        let decoded = encoding::decode::<Command<&[u8]>>(black_box(&bytes));
        black_box(decoded.map_err(Failure::doing("decoding"))?);
        Ok(())
    }))
}
