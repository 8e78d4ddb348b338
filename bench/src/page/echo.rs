//! The least that a round trip costs on this machine: one byte over TCP and back, between two
//! threads that block.

use std::io::{self, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::time::{Duration, Instant};

use super::Outcome;

/// Returns the mean time of a round trip, in microseconds.
pub(super) async fn round_trip_us(window: Duration) -> Outcome<f64> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let mut near = TcpStream::connect(listener.local_addr()?)?;
    let (far, _) = listener.accept()?;
    near.set_nodelay(true)?;
    far.set_nodelay(true)?;
    std::thread::spawn(move || {
        let mut byte = [0];
        while (&far).read_exact(&mut byte).and_then(|()| (&far).write_all(&byte)).is_ok() {}
    });

    let timed = tokio::task::spawn_blocking(move || {
        let began = Instant::now();
        let mut trips = 0;
        while began.elapsed() < window {
            near.write_all(&[1])?;
            near.read_exact(&mut [0])?;
            trips += 1;
        }
        io::Result::Ok(began.elapsed().as_secs_f64() * 1e6 / f64::from(trips))
    });
    Ok(timed.await??)
}
