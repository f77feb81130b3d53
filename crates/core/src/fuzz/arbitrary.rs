//! Generates any input for the fuzz tests: ids that exist and ids that do not, and numbers at every
//! limit.

use proptest::collection::{btree_map, vec};
use proptest::option;
use proptest::prelude::*;

use super::{cloud, failover};
use crate::desk::message::{
    DeskReport, HandOver, Holdings, Operated, Operation, PoolUse, Recall, Supply, Want,
};
use crate::entitlement::{Date, LicenseSet, SetKind};
use crate::id::{
    AllotmentId, CheckoutId, ClusterId, Digest, EngineId, Epoch, FeatureId, NodeId, PoolId,
    ProcessId, SetName, SiteName, Words,
};
use crate::ledger::command::{
    Action, ActionOutcome, ActionRefusal, Announcement, Beat, Command, Founding, LoanLine,
    MemberChange, Outcome, Provenance, Refusal,
};
use crate::ledger::tests::fixture;
use crate::ledger::{Checkpoint, Held, Level, NodeView};
use crate::limits::{COUNT_MAX, UNITS_PER_POOL_MAX};
use crate::time::Timings;
use crate::units::Units;
use crate::usage::{Counter, Counts, EngineReport, Segment, Series, Tally};

pub(super) const FEATURES: [&str; 3] = ["cpa", "asr.tier1", "tts.chris"];

/// Small numbers, and those at which something may overflow.
pub(super) fn number() -> impl Strategy<Value = u64> {
    prop_oneof![
        6 => 0..24_u64,
        2 => prop::sample::select(vec![
            u64::MAX, u64::MAX - 1, 1 << 63, (1 << 63) - 1, 1 << 32, COUNT_MAX, COUNT_MAX + 1,
            UNITS_PER_POOL_MAX, UNITS_PER_POOL_MAX + 1,
        ]),
        1 => any::<u64>(),
    ]
    // Most values contain many numbers. Without the box, their trees overflow the stack.
    .boxed()
}

pub(super) fn units() -> impl Strategy<Value = Units> {
    prop_oneof![
        6 => (0..12_u32).prop_map(Units::from),
        1 => Just(Units::MAX),
        1 => (0..12_u32).prop_map(|fewer| Units::MAX.checked_sub(fewer.into()).unwrap()),
        1 => (0..=UNITS_PER_POOL_MAX).prop_map(|units| Units::new(units).unwrap()),
    ]
}

pub(super) fn node() -> impl Strategy<Value = NodeId> {
    prop_oneof![6 => 1..=4_u64, 1 => number()].prop_map(NodeId)
}

pub(super) fn epoch() -> impl Strategy<Value = Epoch> {
    number().prop_map(Epoch)
}

pub(super) fn pool() -> impl Strategy<Value = PoolId> {
    prop_oneof![8 => 0..4_u32, 1 => any::<u32>(), 1 => Just(u32::MAX)].prop_map(PoolId)
}

pub(super) fn allotment() -> impl Strategy<Value = AllotmentId> {
    number().prop_map(AllotmentId)
}

pub(super) fn checkout() -> impl Strategy<Value = CheckoutId> {
    prop_oneof![
        6 => (1..4_u64).prop_map(fixture::checkout),
        1 => any::<[u8; 16]>().prop_map(CheckoutId),
        1 => Just(CheckoutId([0xff; 16])),
        // Ids that a desk is about to assign itself.
        2 => (epoch(), 1..4_u64).prop_map(|(epoch, counter)| CheckoutId::of(epoch, counter)),
    ]
}

pub(super) fn process() -> impl Strategy<Value = ProcessId> {
    (0..4_u8).prop_map(fixture::process)
}

pub(super) fn feature() -> impl Strategy<Value = FeatureId> {
    prop::sample::select(FEATURES.to_vec()).prop_map(|text| text.parse().unwrap())
}

pub(super) fn site() -> impl Strategy<Value = SiteName> {
    prop::sample::select(vec!["east", "west", "north"]).prop_map(|text| text.parse().unwrap())
}

pub(super) fn set() -> impl Strategy<Value = SetName> {
    prop::sample::select(vec!["all", "other", "spare", "none"])
        .prop_map(|text| text.parse().unwrap())
}

fn day() -> impl Strategy<Value = Date> {
    let years = prop_oneof![Just(1970_u16), 2025..=2029_u16, Just(9999)];
    (years, 1..=12_u8).prop_map(|(year, month)| Date::new(year, month, 1).unwrap())
}

pub(super) fn sets() -> impl Strategy<Value = Vec<LicenseSet>> {
    let entitled = || prop_oneof![4 => 1..40_u64, 1 => Just(UNITS_PER_POOL_MAX)];
    (entitled(), entitled(), entitled(), any::<bool>()).prop_map(|(one, two, three, is_homed)| {
        let other = fixture::set("other", &[(FEATURES[0], three)]);
        let other = if is_homed {
            LicenseSet { autonomy_s: Some(one.min(3_600)), ..fixture::homed("west", other) }
        } else {
            other
        };
        let spare = fixture::backup("east", fixture::set("spare", &[(FEATURES[0], three)]));
        vec![fixture::set("all", &[(FEATURES[0], one), (FEATURES[1], two)]), other, spare]
    })
}

pub(super) fn timings() -> impl Strategy<Value = Timings> {
    let any = (number(), number(), number(), number(), number(), number()).prop_map(
        |(lease_ms, heartbeat_ms, checkout_ttl_ms, clock_drift_ppm, margin_ms, election_max_ms)| {
            Timings {
                lease_ms,
                heartbeat_ms,
                checkout_ttl_ms,
                clock_drift_ppm,
                margin_ms,
                election_max_ms,
            }
        },
    );
    prop_oneof![3 => Just(Timings::default()), 1 => any]
}

fn lines() -> impl Strategy<Value = Vec<LoanLine>> {
    let line = (allotment(), units()).prop_map(|(allotment, units)| LoanLine { allotment, units });
    vec(line, 0..12)
}

pub(super) fn action() -> impl Strategy<Value = Action> {
    prop_oneof![
        4 => (pool(), units()).prop_map(|(pool, units)| Action::Draw { pool, units }),
        3 => (allotment(), units())
            .prop_map(|(allotment, units)| Action::Return { allotment, units }),
        3 => (checkout(), lines())
            .prop_map(|(checkout, lines)| Action::Reclaim { checkout, lines }),
        3 => (checkout(), node(), lines())
            .prop_map(|(checkout, to, lines)| Action::HandOver { checkout, to, lines }),
        1 => vec(checkout(), 0..4).prop_map(|checkouts| Action::Forget { checkouts }),
        2 => (checkout(), vec(allotment(), 0..10))
            .prop_map(|(checkout, allotments)| Action::Merge { checkout, allotments }),
    ]
}

/// Any command. Some name the operator who ordered them, even commands that no operator can give.
pub(super) fn command() -> impl Strategy<Value = Command> {
    (plain_command(), 0..32_u8).prop_map(|(command, kind)| match kind {
        0 => fixture::ordered(command),
        1 => fixture::ordered(fixture::ordered(command)),
        _ => command,
    })
}

fn plain_command() -> impl Strategy<Value = Command> {
    let allotments = || vec(allotment(), 0..6);
    let applied = (number(), any::<u8>())
        .prop_map(|(version, byte)| Checkpoint { version, digest: Digest([byte; 16]) });
    let beat = (node(), epoch(), number(), number(), option::of(applied))
        .prop_map(|(node, epoch, seq, knows, applied)| Beat { node, epoch, seq, knows, applied });
    prop_oneof![
        1 => timings().prop_map(|timings| Command::Found(Founding {
            timings,
            cluster: ClusterId([9; 16]),
            ..fixture::founding()
        })),
        2 => (node(), any::<bool>()).prop_map(|(node, is_east)| {
            fixture::admit(node.0, if is_east { "east" } else { "west" })
        }),
        2 => (number(), sets()).prop_map(|(serial, sets)| fixture::install(serial, sets)),
        1 => vec(any::<u8>(), 0..40)
            .prop_map(Command::install),
        5 => (node(), process(), epoch(), vec(process(), 0..3), option::of(number()))
            .prop_map(|(node, process, after, gone, contest)| Command::Open {
                node,
                process,
                after,
                gone,
                contest,
            }),
        3 => (vec(beat, 0..4), any::<i64>(), number()).prop_map(|(beats, wall_ms, elapsed_ms)| {
            Command::Beat { beats, wall_ms, elapsed_ms }
        }),
        12 => (node(), epoch(), number(), vec(action(), 0..6)).prop_map(
            |(node, epoch, operation, actions)| Command::Operate { node, epoch, operation, actions }
        ),
        3 => (node(), epoch(), number(), number()).prop_map(|(node, epoch, seq, silent_ms)| {
            Command::Freeze { node, epoch, seq, silent_ms }
        }),
        2 => (node(), epoch(), pool(), units())
            .prop_map(|(node, epoch, pool, units)| Command::Allot { node, epoch, pool, units }),
        1 => (node(), epoch(), any::<bool>())
            .prop_map(|(node, epoch, powered_off)| Command::Fence { node, epoch, powered_off }),
        2 => node().prop_map(|node| Command::Unfence { node }),
        2 => allotments().prop_map(|allotments| Command::Lapse { allotments }),
        3 => allotments().prop_map(|allotments| Command::Thaw { allotments }),
        1 => node().prop_map(|node| Command::Remove { node }),
        1 => any::<[u8; 32]>().prop_map(|secret| Command::DrawReceiptKey { secret }),
        1 => number().prop_map(|before| Command::RetireKeys { before }),
        1 => day().prop_map(|day| Command::Day { day }),
        1 => (number(), timings())
            .prop_map(|(after, timings)| Command::SetTimings { after, timings }),
        1 => number().prop_map(|change| Command::Settle { change }),
        2 => (node(), segment()).prop_map(|(node, segment)| Command::Fold { node, segment }),
        2 => (node(), vec(engine_report(), 0..4))
            .prop_map(|(node, reports)| Command::CountReports { node, reports }),
        5 => failover::command(),
        6 => cloud::command().prop_map(Command::Cloud),
        2 => (node(), epoch(), lines())
            .prop_map(|(node, epoch, used)| Command::Close { node, epoch, used }),
        1 => (node(), announcement())
            .prop_map(|(node, announcement)| Command::Announce { node, announcement }),
        1 => node().prop_map(|node| Command::Note { node, change: MemberChange::Promoted }),
        1 => (0..4_u32, 0..4_u32)
            .prop_map(|(from, to)| Command::RaiseLevel { from: Level(from), to: Level(to) }),
    ]
}

fn segment() -> impl Strategy<Value = Segment> {
    let counts = (0..Counter::ALL.len(), number())
        .prop_map(|(counter, count)| Counts::of(Counter::ALL[counter], count));
    let kind = prop::sample::select(vec![SetKind::Production, SetKind::Backup]);
    let series = prop_oneof![3 => Just(Series::of(fixture::founding().cluster.0)), 1 => number().prop_map(Series)];
    (series, number(), vec((feature(), kind, counts), 0..4)).prop_map(|(series, number, rows)| {
        let mut counted = Tally::default();
        rows.iter().for_each(|(feature, kind, counts)| counted.add(feature, *kind, counts));
        Segment { series, number, counted, day: None }
    })
}

fn engine_report() -> impl Strategy<Value = EngineReport> {
    (0..3_u8, number(), number(), segment()).prop_map(|(engine, number, received_ms, segment)| {
        let Segment { series, counted, .. } = segment;
        EngineReport {
            engine: EngineId([engine; 16]),
            number,
            received_ms,
            series,
            counted,
            day: None,
        }
    })
}

fn announcement() -> impl Strategy<Value = Announcement> {
    let address = option::of(Just("east-1.example:7400"));
    (address, any::<bool>()).prop_map(|(address, lends)| Announcement {
        build: Words::of("0.1.0"),
        level: Level(if lends { 2 } else { 9 }),
        engine_address: address.and_then(|address| address.parse().ok()),
        admin_address: None,
        lends,
        process: ProcessId([1; 16]),
        provenance: if lends { Provenance::InPlace } else { Provenance::Moved },
        host: None,
        has_old_flag: false,
    })
}

pub(super) fn view() -> impl Strategy<Value = NodeView> {
    let autonomy_ms = prop_oneof![3 => Just(0), 1 => number()];
    let held = (allotment(), pool(), units(), autonomy_ms, option::of(checkout())).prop_map(
        |(allotment, pool, units, autonomy_ms, bound)| Held {
            allotment,
            pool,
            units,
            autonomy_ms,
            bound,
        },
    );
    let counts = (number(), epoch(), number(), number());
    let live = btree_map(node(), epoch(), 0..4);
    // In one of ten views, all allotments belong to one checkout.
    let held = (vec(held, 0..24), prop::bool::weighted(0.1)).prop_map(|(mut held, is_of_one)| {
        for (number, one) in (100..).zip(&mut held).filter(|_| is_of_one) {
            one.bound = Some(fixture::checkout(1));
            one.allotment = AllotmentId(number);
        }
        held
    });
    let since = prop_oneof![2 => Just(0), 1 => number()];
    let held = (since, held, vec(allotment(), 0..6));
    let cut_at = prop_oneof![3 => Just(0), 1 => number()];
    let fenced = (prop::bool::weighted(0.1), cut_at, option::of(timings()));
    (counts, any::<bool>(), held, vec(pool(), 0..3), fenced, live).prop_map(
        |(
            counts,
            live,
            (since, held, gone),
            overdrawn,
            (fenced, cut_at, promised),
            live_epochs,
        )| {
            let (version, newest_epoch, operation, catalog_version) = counts;
            NodeView {
                since,
                gone,
                version,
                newest_epoch,
                live,
                cut_at,
                operation,
                held,
                overdrawn,
                catalog_version,
                promised: promised.map(Box::new),
                fenced,
                live_epochs,
            }
        },
    )
}

pub(super) fn outcome() -> impl Strategy<Value = Outcome> {
    prop_oneof![
        Just(Outcome::Done),
        epoch().prop_map(|epoch| Outcome::Opened { epoch }),
        process().prop_map(|by| Outcome::Held { by }),
        vec(any::<bool>(), 0..4).prop_map(Outcome::Beaten),
        vec(action_outcome(), 0..6).prop_map(Outcome::Operated),
        number().prop_map(|serial| Outcome::Installed { serial }),
        epoch().prop_map(|epoch| Outcome::Refused(Refusal::LeaseEnded { epoch })),
    ]
}

pub(super) fn action_outcome() -> impl Strategy<Value = ActionOutcome> {
    let refusals = vec![
        ActionRefusal::UnknownPool,
        ActionRefusal::TooFewUnits,
        ActionRefusal::Alone,
        ActionRefusal::CheckoutEnded,
        ActionRefusal::TooManyLines,
    ];
    prop_oneof![
        3 => Just(ActionOutcome::Done),
        1 => units().prop_map(|units| ActionOutcome::Drawn { units }),
        2 => node().prop_map(|node| ActionOutcome::LiveAt { node }),
        1 => vec(allotment(), 0..4).prop_map(|into| ActionOutcome::Merged { into }),
        2 => vec(allotment(), 0..4).prop_map(|allotments| ActionOutcome::Withheld { allotments }),
        2 => prop::sample::select(refusals).prop_map(ActionOutcome::Refused),
    ]
}

fn holdings() -> impl Strategy<Value = Holdings> {
    let holdings = (number(), number(), number(), number());
    holdings.prop_map(|(in_use, frozen, entitled, more_in_ms)| Holdings {
        in_use,
        frozen,
        entitled,
        more_in_ms,
    })
}

pub(super) fn supply() -> impl Strategy<Value = Supply> {
    prop_oneof![
        Just(Supply::Met),
        Just(Supply::NotServed),
        holdings().prop_map(Supply::Recalling),
        holdings().prop_map(Supply::Exhausted),
    ]
}

pub(super) fn operated() -> impl Strategy<Value = Operated> {
    prop_oneof![
        6 => (vec(action_outcome(), 0..8), vec(supply(), 0..4), view()).prop_map(
            |(outcomes, supplies, view)| Operated::Applied { outcomes, supplies, view }
        ),
        1 => (vec(supply(), 0..4), view())
            .prop_map(|(supplies, view)| Operated::Unapplied { supplies, view }),
        1 => view().prop_map(|view| Operated::Refused { view }),
    ]
}

pub(super) fn recall() -> impl Strategy<Value = Recall> {
    let recall = (pool(), number(), number());
    recall.prop_map(|(pool, units, waited_ms)| Recall { pool, units, waited_ms })
}

pub(super) fn operation() -> impl Strategy<Value = Operation> {
    let want = (vec(pool(), 0..4), number(), number(), number());
    let want =
        want.prop_map(|(pools, need, spare, waited_ms)| Want { pools, need, spare, waited_ms });
    ((epoch(), number(), number()), vec(action(), 0..4), vec(want, 0..4)).prop_map(
        |((epoch, number, since), actions, wants)| Operation {
            epoch,
            number,
            since,
            actions,
            wants,
        },
    )
}

pub(super) fn report() -> impl Strategy<Value = DeskReport> {
    let pool_use = (number(), number()).prop_map(|(in_use, free)| PoolUse { in_use, free });
    (
        btree_map((0..4_u32).prop_map(PoolId), pool_use, 0..6),
        btree_map(feature(), number(), 0..3),
        number(),
    )
        .prop_map(|(pools, waiting, running)| DeskReport {
            pools: pools.into(),
            denied: waiting.clone(),
            waiting,
            running,
            ..DeskReport::default()
        })
}

pub(super) fn hand_over() -> impl Strategy<Value = HandOver> {
    prop_oneof![Just(HandOver::Coming), Just(HandOver::Ended), Just(HandOver::NotNow)]
}
