//! Tests the harness's faults against the real kernel: a cut link blocks traffic, and a power cut
//! loses unsynced data. A harness whose faults did nothing would let any system pass.
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "a test of real sockets and real file systems"
)]

use std::fs::File;
use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::sync::mpsc::channel;
use std::thread;
use std::time::{Duration, Instant};

use kontiki_chaos::disk::Disk;
use kontiki_chaos::links::{Links, Rule};
use kontiki_chaos::machine::plug_in;
use kontiki_chaos::room;
use kontiki_chaos::wire::Wire;
use nix::sched::{CloneFlags, unshare};

const HERE: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 1);
const THERE: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 2);
const WITHIN: Duration = Duration::from_millis(700);

/// Returns whether this machine supports what a test needs, and marks the test as skipped
/// otherwise.
fn possible(what: &str, tried: Result<(), String>) -> bool {
    if let Err(why) = &tried {
        kontiki_tests::skip::skip(format!("it needs {what}: {why}"));
    }
    tried.is_ok()
}

/// Moves this thread into its own network namespace on the virtual network.
fn move_to(wire: &Wire, address: Ipv4Addr) -> Result<(), String> {
    unshare(CloneFlags::CLONE_NEWNET).map_err(|error| error.to_string())?;
    room::run("ip", &["link", "set", "lo", "up"])?;
    plug_in(wire, &[address])
}

/// Measures the time to connect and echo one byte.
fn echo() -> std::io::Result<Duration> {
    let begun = Instant::now();
    let mut stream = TcpStream::connect_timeout(&SocketAddr::from((THERE, 7000)), WITHIN)?;
    stream.set_read_timeout(Some(WITHIN))?;
    stream.write_all(&[7])?;
    stream.read_exact(&mut [0])?;
    Ok(begun.elapsed())
}

#[test]
fn a_wire_carries_cuts_delays_and_loses() {
    let links = Links::new(1);
    let wire = Wire::new(&links);
    let (ready, is_ready) = channel();
    let there = wire.clone();
    thread::spawn(move || {
        let listener = move_to(&there, THERE)
            .and_then(|()| TcpListener::bind((THERE, 7000)).map_err(|error| error.to_string()));
        let _ = ready.send(listener.as_ref().map(|_| ()).map_err(Clone::clone));
        for stream in listener.iter().flat_map(TcpListener::incoming) {
            let mut byte = [0];
            let _ = stream.and_then(|mut stream| {
                stream.read_exact(&mut byte).and_then(|()| stream.write_all(&byte))
            });
        }
    });

    let up = is_ready.recv().expect("the thread answers").and_then(|()| move_to(&wire, HERE));
    if !possible("a wire between two network namespaces", up) {
        return;
    }
    assert!(echo().expect("a whole wire carries") < Duration::from_millis(100));

    let cut = Rule { cut: true, ..Rule::default() };
    links.set(HERE, THERE, cut);
    assert!(echo().is_err(), "nothing gets there");

    links.mend();
    links.set(THERE, HERE, cut);
    assert!(echo().is_err(), "nothing comes back");

    links.mend();
    echo().expect("it is whole again");
    let slow = Rule { delay_ms: 40, ..Rule::default() };
    links.set(HERE, THERE, slow);
    links.set(THERE, HERE, slow);

    let took = echo().expect("slow, but whole");
    assert!(took >= Duration::from_millis(160), "two round trips of 80 ms took {took:?}");
}

#[test]
fn a_power_cut_loses_what_was_not_synced_and_only_that() {
    let folder = tempfile::tempdir().expect("a folder");
    let disk = Disk::create(folder.path().join("disk"), 64);
    if !possible("a file system of its own", disk.as_ref().map(|_| ()).map_err(Clone::clone)) {
        return;
    }
    let mut disk = disk.expect("looked at");
    let path = |disk: &Disk, name: &str| disk.folder().join(name);
    let mut synced = File::create(path(&disk, "synced")).expect("created");
    synced.write_all(&[1; 10_000]).expect("written");
    synced.sync_all().expect("synced");
    File::open(disk.folder()).expect("the folder").sync_all().expect("synced");
    synced.write_all(&[2; 5_000]).expect("written, not synced");
    File::create(path(&disk, "unsynced"))
        .expect("created")
        .write_all(&[3; 10_000])
        .expect("written, not synced");
    disk.cut_power().expect("cut");
    assert!(synced.sync_all().is_err(), "a sync after the cut fails");
    assert!(File::create(path(&disk, "later")).is_err());
    drop(synced);
    disk.unmount().expect("unmounted");
    disk.mount().expect("mounted again");
    assert_eq!(std::fs::read(path(&disk, "synced")).expect("it is there"), vec![1; 10_000]);
    assert!(!path(&disk, "unsynced").exists());

    disk.fill().expect("filled");
    let full = File::create(path(&disk, "more"))
        .and_then(|mut more| more.write_all(&[0; 100_000]).and_then(|()| more.sync_all()));
    assert_eq!(full.expect_err("no room").kind(), std::io::ErrorKind::StorageFull);
    disk.empty().expect("emptied");
    std::fs::write(path(&disk, "more"), [0; 100_000]).expect("there is room again");
}
