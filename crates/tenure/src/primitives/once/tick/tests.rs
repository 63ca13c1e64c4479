//! The frozen results of the order of ticks, more examples, and a property test of each documented family.

use proptest::collection::{btree_map, btree_set};
use proptest::prelude::*;

use super::*;

/// Each row has two ticks, the outcome of the second after the first, and that of the first after the second. Stored
/// records and other versions of the client rely on these results, so a row may change only for safety.
const FROZEN: &str = "
    9                         10                        runs   skips
    7                         007                       same   same
    build-9                   build-10                  runs   skips
    V9__init                  V10__users                runs   skips
    V1.1__users               V1__init                  runs   skips
    20261231_c                2026123002_b              runs   skips

    2026-12-17T02:00Z         2026-12-18T01:00Z         runs   skips
    2026-12-17                2026-12-17T02:00          runs   skips
    2026-9-30                 2026-10-1                 runs   skips
    2026-12-17T02:00:00.25Z   2026-12-17T02:00:00.5Z    runs   skips
    20261217.090000.25        20261217.090000.5         runs   skips
    1797814803.25             1797814803.5              runs   skips
    1.0                       1.05                      runs   skips
    1.05                      1.1                       runs   skips

    1.9                       v1.10.0                   runs   skips
    1.2                       v1.2.0                    same   same
    1.2.0                     1.2.0.Final               same   same
    20261217.9                20261217.10               runs   skips
    release-1.9.1             release-1.10.0            runs   skips
    1.2.0-pre                 1.2.0                     runs   skips
    1.2.0rc1                  1.2.0                     runs   skips
    1.2.0.dev1                1.2.0                     runs   skips
    1.1.1b                    1.1.1                     runs   skips
    1.2.0                     1.2.0-hotfix1             runs   skips
    1.2.0                     1.2.0.post1               runs   skips
    1.2.0                     1.2.0+7                   runs   skips
    1.2.0                     1.2.0-4-g3f2a1bc          runs   skips
    1.0.0-alpha.2             1.0.0-beta.1              runs   fails
    1.1.0                     1.1.1c                    runs   skips
    1.1.1b                    1.1.1c                    runs   skips
    1.2.0.pre                 1.2.1                     runs   skips
    1.2.0.pre                 1.2.0                     fails  runs
    1.2.0rc2.dev3+g1a2b3c4    1.2.0                     fails  runs
    1.2.0rc2.dev3             1.2.0rc2                  fails  runs
    api-1.2.0~rc1             api-1.2.0                 fails  runs
    1.2.pre3                  1.2.1                     fails  runs
    1.1.1                     1.1.1c                    runs   fails

    01MBV7H51753DP7           01MBV7KFNGKR8SW           runs   skips
    10ffe21                   9abcdef                   runs   skips
    -PCj6k-3Y1pShtiXdusU      -PCjG5iu4xlf3ugiGxkD      runs   fails
    alpha-2                   beta-1                    runs   fails
    9a                        10b                       fails  fails
    a10                       b9                        fails  fails
    202612.9                  202612.10                 fails  fails
";

#[test]
fn the_order_is_frozen() {
    let outcome = |last, this| match order(last, this) {
        Ok(Ordering::Less) => "runs",
        Ok(Ordering::Equal) => "same",
        Ok(Ordering::Greater) => "skips",
        Err(_) => "fails",
    };
    for row in FROZEN.lines().filter(|row| !row.is_empty()) {
        let words: Vec<&str> = row.split_whitespace().collect();
        assert_eq!([outcome(words[0], words[1]), outcome(words[1], words[0])], words[2..], "{row}");
    }
}

/// Each row has the last tick, and one that sorts before it.
const CERTAINLY_EARLIER: &str = "
    10 | 9
    build-10 | build-9
    V10__plan_2027 | V9__plan_2026
    20261217 | 20261116
    10112030 | 10112029
    v1.10.0 | 1.9
    v1.10.2030 | v1.9.2026
    10.11.12 | 10.10.14
    26.02.01 | 26.01.15
    1.2.0 | 1.2.0-pre
    1.2.0-hotfix1 | 1.2.0
    1.2.0+7 | 1.2.0
    1.2.0+10 | 1.2.0+9
    1.2.0-beta.2 | 1.2.0-alpha.1
    1.10.0rc10 | v1.10.0-rc.9
    1.2.0-4-g3f2a1bc | 1.2.0-rc.1
    v1.2.3-10-g0a1b2c3 | v1.2.3-9-gf00ba47
    1.3.0-9abcdef | 1.2.0-f00ba47
    1.1.1c | 1.1.0
    2026-12-18T01:00Z | 2026-12-17T02:00Z
    2026-12-18T01:00 | 2026-12-17T02:00
    2026-12-18T01:00:00+00:00 | 2026-12-17T02:00:00+00:00
    2026-12-18T01:00+01:00 | 2026-12-17T02:00+01:00
    2026-12-18 01:00:00 UTC | 2026-12-17 02:00:00 UTC
    2026-12-17T02:00:00.5Z | 2026-12-17T02:00:00.25Z
    2026-12-17T02:00:00.5+00:00 | 2026-12-17T02:00:00+00:00
    2026-12-17T03:00:01.0200005Z[Europe/Berlin] | 2026-12-17T02:00Z
    2026-12-17T02:00 | 2026-12-17
    2026-12-17_11-00-00 | 2026-12-17_10-15-30
    2026-12-17-2045 | 2026-12-17-1930
    20261218T010000Z | 20261217T020000Z
    shard3-2027-01-01T01:00Z | shard3-2026-12-31T02:00Z
    2026-12-18T01:00Z-1def | 2026-12-17T02:00Z-9abc
    1797814803.5 | 1797814803.25
";

const POSSIBLY_LATER: &str = "
    9abcdef | 10ffe21
    b1 | a1
    main-f00ba47 | main-3f2a1bc
    2026-12-17-f00ba47 | 2026-12-17-3f2a1bc
    2026-12-17-9abcdef | 2026-12-17-1f2e3d4
    01MBV7KFNGKR8SWC393GHRCGQA | 01MBV7H51753DP7CH9Y720D5A5
    1.2.0+f00ba47 | 1.2.0+3f2a1bc
    1.2.0-f00ba47 | 1.2.0-a3f2a1b
    1.2.0-9abcdef | 1.2.0-a3f2a1b
    1.2.0.dev1 | 1.2.0b1
    1.1 | 1.05
    Jan-2027 | Feb-2027
    31.12.2026 | 01.01.2027
    31.12.2026 | 1.1.2027
    31.12.2026 | 30.12.2026
    31.12.2027 | 31.12.2026
    12/31/2026 | 01/01/2027
    report-31-12-2026-10-15 | report-01-01-2027-10-15
    shard3_31.12.2026 | shard3_01.01.2027
    31.12.2026 02:00 | 01.01.2027 02:00
    12/31/26 | 1/1/27
    31.12.26 | 01.01.27
    31-Dec-2026 | 01-Jan-2027
    12/2026 | 01/2027
    W52-2026 | W01-2027
    31122026 | 01012027
    2026-10-25T02:30+02:00 | 2026-10-25T02:10+01:00
    2026-10-25T02:00+0200 | 2026-10-25T02:00+0100
    2026-11-01T01:30-04:00 | 2026-11-01T01:10-05:00
    2026-10-25 02:30 CEST | 2026-10-25 02:10 CET
    2026-12-17T02:00Z | 2026-12-17T02:00:30Z
";

#[test]
fn a_tick_is_skipped_only_if_it_is_certainly_earlier() {
    for (rows, is_skipped) in [(CERTAINLY_EARLIER, true), (POSSIBLY_LATER, false)] {
        for (last, this) in rows.lines().filter_map(|row| row.trim().split_once(" | ")) {
            assert!(order(last, this).unwrap().is_gt(), "{last} and {this}");
            assert_eq!(check_precedes(last, this).is_ok(), is_skipped, "{last} and {this}");
        }
    }
}

fn compare(one: &str, other: &str) -> Ordering {
    compare_values(one, other).unwrap_or_else(|| one.cmp(other))
}

fn assert_increasing(ticks: &str) {
    let ticks: Vec<&str> = ticks.split_whitespace().collect();
    for (index, one) in ticks.iter().enumerate() {
        for (other_index, other) in ticks.iter().enumerate() {
            assert_eq!(compare(one, other), index.cmp(&other_index), "{one} and {other}");
        }
    }
}

#[test]
fn numbers_and_versions_compare_by_value() {
    assert_increasing("9 10 099 100 18446744073709551616 100000000000000000000");
    assert_increasing("0.9 0.10 v1 1.9.0 v1.9.1 1.10 1.10.0.1 V1.10.2 1.100.0 v2 9.0.0 v10 10.0.1");
    assert_increasing(
        "1.0.0-alpha 1.0.0-alpha.1 1.0.0-alpha.beta 1.0.0-beta 1.0.0-beta.2 1.0.0-beta.11 1.0.0-rc.1 1.0.0",
    );
    assert_increasing("1.9.0 1.10.0a1 1.10.0b2 1.10.0-rc9 1.10.0rc10 1.10.0 1.10.0+9 1.10.0+10");
    assert_increasing("v1.2.3 v1.2.3-9-gf00ba47 v1.2.3-10-g0a1b2c3 v1.2.4");
    assert_increasing("2026.9 2026.10 2026.12.17 2026.12.17-2 2026.12.17-10 2027.01.9 2027.01.10");
    assert_increasing("20261217.9 20261217.10 20261218.1");
    assert_increasing(
        "1.9.0.RELEASE 1.9.0.post1 1.10.0.dev1 1.10.0.Final 1.10.0_1 1.10.0-hotfix1 1.10.0-r2 1.11",
    );
    assert_increasing("release-1.9.0 release-1.10.0 release-v1.11");
    assert_increasing("shop/api@v9 shop/api@v10");
    for same in ["1.2.0", "v1.2", "v1.02.0.0"] {
        assert_eq!(compare("1.2", same), Ordering::Equal, "{same}");
    }
}

#[test]
fn ticks_that_differ_in_one_whole_number_compare_by_it() {
    for pattern in [
        "build-#",
        "r#",
        "#th",
        "20261226-#",
        "2026-12-26.#",
        "main-#-ä",
        "job-123456.#",
        "T09:00:#Z",
        "web2:1.#",
    ] {
        assert_increasing(&["9", "10", "099", "100"].map(|number| pattern.replace('#', number)).join(" "));
    }
}

#[test]
fn a_first_difference_in_a_whole_number_decides() {
    assert_increasing("V9__init V10__init V10__users V11__a1");
    assert_increasing("main-99-a1 main-100-b2 main-101");
    assert_increasing("2026-9-30 2026-10-1 2027-1-1");
}

#[test]
fn an_unclear_pair_without_padding_is_rejected_in_both_directions() {
    for (one, other) in [("9a", "10b"), ("r9x-1", "r10y-2"), ("202612.9", "202612.10"), ("V9a__x", "V10b__y")]
    {
        for (last, this) in [(one, other), (other, one)] {
            let error = order(last, this).unwrap_err().to_string();
            assert!(error.contains(last) && error.contains(this), "{error}");
        }
    }
}

#[test]
fn other_unclear_pairs_are_rejected_only_instead_of_a_skip() {
    for (earlier, later) in [("a2-x", "b1-yy"), ("alpha-2", "beta-1"), ("1.0.0-alpha.2", "1.0.0-beta.1")] {
        assert!(order(earlier, later).unwrap().is_lt(), "{earlier} and {later}");
        assert!(order(later, earlier).is_err(), "{later} and {earlier}");
    }
    for (last, this) in [
        ("V2__b", "V1__a"),
        ("build-10", "build-9"),
        ("1.1", "1.05"),
        ("b1", "a1"),
        ("2026-12-17T02:00:00.5Z", "2026-12-17T02:00:00.25Z"),
        ("01MBV7KFNGKR8SWC393GHRCGQA", "01MBV7H51753DP7CH9Y720D5A5"),
    ] {
        assert!(order(last, this).unwrap().is_gt(), "{last} and {this}");
    }
}

#[test]
fn all_other_pairs_compare_as_text() {
    assert_increasing("0a1b2c3 10ffe21 1e10000 2b1 9abcdef a b");
    assert_increasing("2026-12-16 2026-12-17 2026-12-17T02:00 2026-12-17T02:00Z");
    assert_increasing("2026-12-17T02:00:00.25Z 2026-12-17T02:00:00.5Z");
    assert_increasing("1797814803.05 1797814803.125 1797814803.25 1797814803.5 1797814804.1");
    assert_increasing("20261217020000.25 20261217020000.5");
    assert_increasing("1.05 1.1");
    assert_increasing("1.10. 1.10.x api-1.10.0 release-1.9.0 v vé");
    assert_increasing("20261217.090000.25 20261217.090000.5");
    assert_increasing("2026.12.17-09.00.00.25 2026.12.17-09.00.00.5");
    assert_increasing("run-1797814803.25 run-1797814803.5");
    assert_increasing("1.2.0+19ab000 1.2.0+2fab000");
}

/// Checks ticks that are listed in their true order. If every pair keeps that order, the recorded tick only ever rises,
/// so no sequence of them runs a tick twice.
fn check_family(ticks: &[String], may_reject_earlier: bool) -> Result<(), TestCaseError> {
    for (index, last) in ticks.iter().enumerate() {
        for (other_index, this) in ticks.iter().enumerate() {
            match order(last, this) {
                Ok(order) => prop_assert_eq!(order, index.cmp(&other_index), "{} and {}", last, this),
                Err(error) => prop_assert!(may_reject_earlier && other_index < index, "{}", error),
            }
        }
    }
    Ok(())
}

/// Checks that each tick is skipped after all later ones, unless the order itself rejects that pair.
fn check_skips(ticks: &[String]) -> Result<(), TestCaseError> {
    for (index, last) in ticks.iter().enumerate() {
        for this in ticks[..index].iter().filter(|this| order(last, this).is_ok()) {
            prop_assert!(check_precedes(last, this).is_ok(), "{} and {}", last, this);
        }
    }
    Ok(())
}

/// Numbers of all lengths.
fn number() -> impl Strategy<Value = u64> {
    prop_oneof![0..12_u64, 0..1200_u64, any::<u64>()]
}

proptest! {
    #[test]
    fn counters_keep_their_order(
        before in "([a-zA-Z]{1,5}[-_/]?)?",
        after in "([a-z]{1,3}|-[a-z0-9]{1,4})?",
        numbers in btree_set(number(), 2..8),
    ) {
        let ticks: Vec<_> = numbers.iter().map(|number| format!("{before}{number}{after}")).collect();
        check_skips(&numbers.iter().map(|number| format!("{before}{number}")).collect::<Vec<_>>())?;
        check_family(&ticks, false)?;
    }

    #[test]
    fn counters_with_descriptions_keep_their_order(
        before in "(V|[a-z]{1,5}-)?",
        descriptions in btree_map(number(), "((__|_|-)[a-z0-9][a-z0-9_-]{0,8})?", 2..8),
    ) {
        let ticks: Vec<_> = descriptions.iter().map(|(number, text)| format!("{before}{number}{text}")).collect();
        check_family(&ticks, false)?;
    }

    #[test]
    fn versions_keep_their_order(
        before in "(v|release-|api@v)?",
        versions in btree_set((0..12_u8, 0..12_u8, 0..3_u8, 0..5_usize, 1..12_u8), 2..8),
        hash in "[0-9a-f]{7}",
    ) {
        let name = |(major, minor, patch, stage, count): &(u8, u8, u8, usize, u8)| {
            let suffixes = [
                format!("-alpha.{count}"),
                format!("-beta.{count}"),
                format!("-rc.{count}"),
                String::new(),
                format!("-{count}-g{hash}"),
            ];
            format!("{before}{major}.{minor}.{patch}{}", suffixes[*stage])
        };
        let mut ticks: Vec<_> = versions.iter().map(name).collect();
        ticks.dedup();
        check_family(&ticks, true)?;
        check_skips(&ticks)?;
    }

    #[test]
    fn dates_and_times_keep_their_order(
        format in 0..4_usize,
        times in btree_set((2026..2028_u16, 1..13_u8, 1..29_u8, 0..24_u8, 0..1000_u16), 2..8),
    ) {
        let name = |(year, month, day, hour, millis): &(u16, u8, u8, u8, u16)| match format {
            0 => format!("{year}-{month:02}-{day:02}T{hour:02}:00:00.{millis:03}Z"),
            1 => format!("{year}{month:02}{day:02}T{hour:02}0000Z"),
            2 => format!("{year}-{month}-{day}"),
            _ => format!("{year}{month:02}{day:02}-{hour}"),
        };
        let mut ticks: Vec<_> = times.iter().map(name).collect();
        ticks.dedup();
        check_family(&ticks, false)?;
        check_skips(&ticks)?;
    }

    #[test]
    fn no_text_makes_the_check_of_a_skip_panic(last in "[0-9TZvä:+./ -]{0,16}", this in "[0-9TZvä:+./ -]{0,16}") {
        let _ = check_precedes(&last, &this);
        let _ = check_precedes(&format!("{this}{last}"), &this);
    }

    #[test]
    fn padded_ids_keep_their_order(
        ids in prop_oneof![
            btree_set("01[0-9A-HJKMNP-TV-Z]{24}", 2..8),
            btree_set("01MBV7[0-9A]{3}", 2..8),
            btree_set("019[0-9a-f]{5}-[0-9a-f]{4}-7[0-9a-f]{3}-[89ab][0-9a-f]{3}-[0-9a-f]{12}", 2..8),
            btree_set("evt_[09a]{3}-[09a]{3}", 2..8),
        ],
    ) {
        check_family(&Vec::from_iter(ids), false)?;
    }
}
