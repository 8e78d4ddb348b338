//! The stored bytes stay as they are, and no other bytes cause a panic.

use proptest::prelude::*;

use super::*;

fn keys() -> Keys {
    Keys::of(b"q").unwrap()
}

fn read(key: Bytes, value: impl Into<Bytes>) -> Result<Stored, Error> {
    Stored::read(&keys(), &Row { key, value: value.into(), version: Version::from_ms(900) })
}

#[test]
fn stored_bytes_stay_as_they_are() {
    let keys = keys();
    assert_eq!(keys.inbox(lane_of(b"123456789"), false), "q/.queue/jobs/38/");
    assert_eq!(keys.hint(7, b"123456789"), "q/.queue/jobs/38-wake/\0\0\0\0\0\0\0\x07123456789");
    let filed = keys.filed(b"123456789", Place::waiting(7, 8));
    assert_eq!(filed, "q/.queue/jobs/38-key/\0\x09123456789\0\0\0\0\0\0\0\x07\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\x08");

    let pushed = read(WriteBatch::appended("q/.queue/jobs/07/", Version(5), 2), "\x01\0\0\0\x01\0\x01k\0\x02nobody").unwrap();
    assert_eq!((pushed.job.number, keys.pushed(pushed.job.number)), (0x0500_0207, pushed.key.clone()));
    assert_eq!(pushed.dead_value(), "\x01\0\0\0\x01\0\x01k\0\x02nobody");
    let states = [
        (State::Waiting { pause_ms: 7 }, "\x02\0\0\0\0\0\0\0\0\0\x07\x01\0\0\0\x01\0\x01k\0\x02nobody"),
        (State::Running { worker: "w".into() }, "\x02\0\x01\0\x01w\x01\0\0\0\x01\0\x01k\0\x02nobody"),
        (State::Blocking, "\x02\0\x02\x01\0\0\0\x01\0\x01k\0\0"),
    ];
    for (state, value) in states {
        assert_eq!(pushed.filed_value(&state), value);
        assert_eq!(read(filed.clone(), value).unwrap().state, state);
    }

    let value = new_value(Some(Schedule { delay_ms: 7, at_ms: 8 }), b"k", b"body").unwrap();
    assert_eq!(value, "\x03\0\0\0\0\0\0\0\x07\0\0\0\0\0\0\0\x08\x01\0\0\0\0\0\x01k\0\0body");
    let scheduled = read(WriteBatch::appended("q/.queue/jobs/07.", Version::from_ms(5), 2), value).unwrap();
    assert_eq!((scheduled.due_ms, scheduled.job.number, keys.pushed(0x0500_0000_0247)), (12, 0x0500_0000_0247, scheduled.key));

    let old =
        |kind: &str, index| WriteBatch::appended(format!("q/.queue/delayed/00000000500/{kind}/"), Version::from_ms(5), index);
    assert_eq!(keys.slot(&old("waiting", 3)).unwrap(), Slot::OldDelayed { due_ms: 505, timer: old("timer", 2) });
}

proptest! {
    #[test]
    fn a_job_is_read_as_it_was_written(
        failures: u32, losses: u8, pause_ms: u32, number: u128, order_key: Vec<u8>, error in ".{0,600}", body: Vec<u8>,
    ) {
        let pushed = read(keys().pushed(0), encode(&[], failures, &order_key, &error, &body)).unwrap();
        let value = Stored { losses, ..pushed }.filed_value(&State::Waiting { pause_ms: pause_ms.into() });
        let Stored { job, error: kept, losses: lost, due_ms, .. } = read(keys().filed(&order_key, Place::started(number)), value).unwrap();

        prop_assert_eq!((job.number, job.failures, lost, due_ms), (number, failures, losses, 900 + u64::from(pause_ms)));
        prop_assert_eq!((&job.order_key[..], &job.body[..]), (&order_key[..], &body[..]));
        prop_assert!(error.starts_with(&kept) && kept.len() <= ERROR_BYTES_MAX);
        prop_assert!(kept.len() >= error.len().min(ERROR_BYTES_MAX - 3));
    }

    #[test]
    fn other_bytes_are_a_job_or_an_error_that_names_the_key(
        prefix in "jobs/(00|07|7|99)(/|\\.|-key/|-wake/|)|dead/|delayed/[0-9]{10,11}/(waiting/|timer/|)",
        suffix in prop::collection::vec(0..2u8, 0..28),
        value in prop::collection::vec(0..4u8, 0..32),
    ) {
        if let Err(error) = read([&keys().below(&prefix)[..], &suffix].concat().into(), value) {
            prop_assert!(error.to_string().contains(&prefix));
        }
    }
}
