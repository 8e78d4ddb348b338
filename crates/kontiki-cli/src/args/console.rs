//! The arguments of `console`.

use std::net::SocketAddr;

use clap::Args;

use crate::values::addresses;

/// Arguments of `console`.
#[derive(Debug, Args)]
#[command(after_help = "\
    The console is read-only, and shows what your credentials may see. The printed link works \
    once: it admits the first browser that opens it, until this command ends.")]
pub struct ConsoleArgs {
    /// Loopback address to serve on; port 0 picks a free port
    #[arg(long, default_value = "127.0.0.1:0", value_name = "ADDR", value_parser = loopback)]
    pub listen: SocketAddr,
}

fn loopback(typed: &str) -> Result<SocketAddr, String> {
    let address = addresses::listened(typed, Some(0))?.replacen("localhost:", "127.0.0.1:", 1);
    address.parse().ok().filter(|address: &SocketAddr| address.ip().is_loopback()).ok_or_else(
        || {
            "the console has no TLS, so it listens only on loopback; give an address such as \
             127.0.0.1:7680, and reach it from elsewhere through an SSH tunnel"
                .to_owned()
        },
    )
}
