//! A simulated machine: a network namespace with one interface on the run's virtual network, and a
//! thread inside that namespace. Processes that the thread starts inherit the namespace. Without
//! namespaces, a machine is only the thread.
//!
//! **Invariant:** a machine on the virtual network has no other interface except loopback, so all
//! its traffic passes through `Wire`.

use std::net::Ipv4Addr;
use std::process::Command;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread;

use kontiki_launcher::Process;
use nix::sched::{CloneFlags, unshare};

use crate::kernel;
use crate::room;
use crate::wire::Wire;

/// The name of every machine's network interface.
const CARD: &str = "wire";
/// The maximum packet size in bytes. It equals Ethernet's MTU, so that packet loss has a realistic
/// effect.
const MTU: &str = "1500";

type Started = std::io::Result<Process>;

/// A handle to the thread that starts a machine's processes. The thread must outlive the processes,
/// because they are killed when the thread exits.
#[derive(Debug)]
pub struct Machine(Sender<(Command, Sender<Started>)>);

impl Machine {
    /// Creates a machine with this address in its own network namespace.
    ///
    /// # Errors
    /// If the namespace or the interface cannot be set up.
    pub fn on_wire(wire: &Wire, address: Ipv4Addr) -> Result<Self, String> {
        let wire = wire.clone();
        // Network namespaces are per thread, and child processes inherit them.
        Self::with(move || {
            unshare(CloneFlags::CLONE_NEWNET).map_err(|error| error.to_string())?;
            room::run("ip", &["link", "set", "lo", "up"])?;
            plug_in(&wire, &[address])
        })
    }

    /// Creates a machine that shares the host's network.
    ///
    /// # Errors
    /// If its thread cannot be started.
    pub fn on_loopback() -> Result<Self, String> {
        Self::with(|| Ok(()))
    }

    fn with(furnish: impl FnOnce() -> Result<(), String> + Send + 'static) -> Result<Self, String> {
        let (jobs, taken) = channel();
        let (tell, told) = channel();
        thread::spawn(move || {
            let ready = furnish();
            let is_ready = ready.is_ok();
            let _ = tell.send(ready);
            if is_ready {
                serve(&taken);
            }
        });
        told.recv().map_err(|_| "the thread of a machine ended".to_owned())??;
        Ok(Self(jobs))
    }

    /// Starts a process on this machine.
    ///
    /// # Errors
    /// If the process cannot be spawned.
    pub fn start(&self, command: Command) -> Started {
        let (answer, answered) = channel();
        let gone = || std::io::Error::other("the thread of the machine ended");
        self.0.send((command, answer)).map_err(|_| gone())?;
        answered.recv().map_err(|_| gone())?
    }
}

fn serve(jobs: &Receiver<(Command, Sender<Started>)>) {
    while let Ok((mut command, answer)) = jobs.recv() {
        let _ = answer.send(Process::spawn(&mut command));
    }
}

/// Connects this thread's network namespace to the virtual network, through an interface with these
/// addresses.
///
/// # Errors
/// If the interface cannot be set up.
pub fn plug_in(wire: &Wire, addresses: &[Ipv4Addr]) -> Result<(), String> {
    let card = kernel::network_card(CARD)
        .map_err(|error| format!("no network card (/dev/net/tun): {error}"))?;
    for address in addresses {
        room::run("ip", &["address", "add", &format!("{address}/16"), "dev", CARD])?;
    }
    room::run("ip", &["link", "set", CARD, "mtu", MTU, "up"])?;
    wire.connect(card, addresses).map_err(|error| error.to_string())
}
