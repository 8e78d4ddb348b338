//! The stored bytes stay as they are, and no other bytes cause a panic.

use proptest::prelude::*;

use super::*;
use crate::queue::adopter;

fn keys() -> Keys {
    Keys::of(b"q").unwrap()
}

fn row(key: Bytes, value: impl Into<Bytes>) -> Row {
    Row { key, value: value.into(), version: Version::from_ms(900) }
}

fn read(key: Bytes, value: impl Into<Bytes>) -> Result<Stored, Error> {
    Stored::read(&keys(), &row(key, value))
}

#[test]
fn stored_bytes_stay_as_they_are() {
    let keys = keys();
    assert_eq!(keys.in_shard(shard_of(b"123456789"), PUSHED, &[]), "q/.queue/jobs/38/");
    assert_eq!(keys.timer(7, b"123456789"), "q/.queue/jobs/38-wake/\0\0\0\0\0\0\0\x07123456789");
    let deferred = keys.deferred(b"k", Position { due_ms: 7, number: 8 });
    assert_eq!(
        deferred,
        "q/.queue/jobs/29-key/\0\x01k\0\0\0\0\0\0\0\x07\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\x08"
    );

    let plain = "\x01\0\0\0\x01\0\x01k\0\x02nobody";
    let pushed = read(WriteBatch::appended("q/.queue/jobs/29/", Version(5), 2), plain).unwrap();
    assert_eq!((pushed.job.number, pushed.dead_value()), (0x0500_021d, plain.into()));
    assert_eq!(
        keys.running(&pushed.job, "w"),
        "q/.queue/jobs/29-busy/\0\0\0\0\0\0\0\0\0\0\0\0\x05\0\x02\x1d\0\x01wk"
    );
    let values: [(u64, &[u8]); 2] = [
        (7, b"\x02\0\0\0\0\0\0\0\0\x07\x01\0\0\0\x01\0\x01k\0\x02nobody"),
        (NEVER, b"\x02\0\xff\xff\xff\xff\xff\xff\xff\xff\x01\0\0\0\x01\0\x01k\0\0"),
    ];
    for (pause_ms, value) in values {
        assert_eq!(pushed.deferred_value(pause_ms), value);
        assert_eq!(read(deferred.clone(), value).unwrap().pause_ms, pause_ms);
    }

    let committed = Stored { is_committed: true, ..pushed }.deferred_value(7);
    assert_eq!(committed, [b"\x04", &values[0].1[1..]].concat());
    assert!(read(deferred, committed).unwrap().is_committed);
    assert_eq!(keys.by_number(8), "q/.queue/by-number/\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\x08");

    assert_eq!(unique_value(b"k", b"body").unwrap(), "\x01\0\0\0\0\0\x01k\0\x06uniquebody");
    assert_eq!(keys.by_body(b"k", b"123456789"), &b"q/.queue/by-body/\0\x01k\xcb\xf4\x39\x26"[..]);

    let value = new_value(Some(Schedule { delay_ms: 7, at_ms: 8 }), b"k", b"body").unwrap();
    assert_eq!(value, "\x03\0\0\0\0\0\0\0\x07\0\0\0\0\0\0\0\x08\x01\0\0\0\0\0\x01k\0\0body");
    let scheduled =
        read(WriteBatch::appended("q/.queue/jobs/29.", Version::from_ms(5), 2), value).unwrap();
    assert_eq!(scheduled.position, Position { due_ms: 12, number: 0x0500_0000_025d });

    let old = |kind: &str, index| {
        WriteBatch::appended(
            format!("q/.queue/delayed/00000000500/{kind}/"),
            Version::from_ms(5),
            index,
        )
    };
    let (adopted, timer) = adopter::read(&keys, &row(old("waiting", 3), plain)).unwrap().unwrap();
    assert_eq!(
        (adopted.position, timer),
        (Position { due_ms: 505, number: 500 << 88 | 0x0500_0000_035d }, old("timer", 2))
    );
}

proptest! {
    #[test]
    fn a_job_is_read_as_it_was_written(
        failures: u32, losses: u8, pause_ms: u32, number: u128, order_key: Vec<u8>, error in ".{0,600}", body: Vec<u8>,
    ) {
        let inbox =
            WriteBatch::appended(keys().in_shard(shard_of(&order_key), PUSHED, &[]), Version(5), 2);
        let pushed = read(inbox, encode(&[], failures, &order_key, &error, &body)).unwrap();
        let value = Stored { losses, ..pushed }.deferred_value(pause_ms.into());
        let key = keys().deferred(&order_key, Position::started(number));
        let deferred = read(key, value.clone()).unwrap();
        let running = read(keys().running(&deferred.job, "w"), value).unwrap();
        prop_assert_eq!(&running.job, &deferred.job);
        prop_assert_eq!(deferred.due_ms(), 900 + u64::from(pause_ms));

        let Stored { job, error: kept, losses: lost, .. } = deferred;
        prop_assert_eq!((job.number, job.failures, lost), (number, failures, losses));
        prop_assert_eq!((&job.order_key[..], &job.body[..]), (&order_key[..], &body[..]));
        prop_assert!(error.starts_with(&kept) && kept.len() <= ERROR_BYTES_MAX);
        prop_assert!(kept.len() >= error.len().min(ERROR_BYTES_MAX - 3));
    }

    #[test]
    fn other_bytes_are_a_job_or_an_error_that_names_the_key(
        prefix in "jobs/(00|07|7|99)(/|\\.|-busy/|-key/|-wake/|)|delayed/[0-9]{10,11}/(waiting/|timer/|)",
        suffix in prop::collection::vec(0..2u8, 0..28),
        value in prop::collection::vec(0..4u8, 0..32),
    ) {
        let row = row([&keys().below(&prefix)[..], &suffix].concat().into(), value);
        for error in [Stored::read(&keys(), &row).err(), adopter::read(&keys(), &row).err()]
            .into_iter()
            .flatten()
        {
            prop_assert!(error.to_string().contains(&prefix));
        }
    }
}
