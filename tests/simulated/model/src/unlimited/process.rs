//! A process of the holder: the rules of the grantor's module `unlimited`, for one allocation and calls of one unit.
//! A method returns `None` if the rules forbid its step.

use leasehold_ledger::id::Epoch;

use super::{CALLS, HolderMutation, TTL_TICKS, require};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct ModelRecord {
    pub units: u64,
    pub handed_over: [bool; CALLS],
    /// Only a planned stop records free units and running calls.
    pub free: u64,
    pub listed: [bool; CALLS],
}

/// How one unit leaves the holder.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum UnitTransfer {
    Return,
    HandOver(usize),
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct HolderProcess {
    pub epoch: Option<Epoch>,
    /// Without the unit of a transfer that has begun.
    pub units: u64,
    pub grace_ticks: u8,
    /// The disk still has the predecessor's record, so this process serves no call.
    pub is_record_behind: bool,
    /// A transfer that waits for the disk.
    pub unsent: Option<UnitTransfer>,
    unclaimed: u64,
    /// For how many more ticks each call holds a unit here.
    checkouts: [u8; CALLS],
    unproven: [bool; CALLS],
    listed: [bool; CALLS],
    handed_over: [bool; CALLS],
}

impl HolderProcess {
    pub(super) fn first(epoch: Epoch, units: u64) -> Self {
        Self { epoch: Some(epoch), units, ..Self::default() }
    }

    pub(super) fn resume(record: ModelRecord, mutation: Option<HolderMutation>) -> Self {
        let ModelRecord { units, handed_over, free, listed } = record;
        if units == 0 {
            return Self::default();
        }
        let unclaimed =
            if mutation == Some(HolderMutation::NoGracePeriod) { 0 } else { units - free };
        let is_record_behind = mutation != Some(HolderMutation::ListUsedTwice);
        Self {
            units,
            grace_ticks: TTL_TICKS,
            is_record_behind,
            unclaimed,
            listed,
            handed_over,
            ..Self::default()
        }
    }

    /// Takes the first view of a new lease.
    pub(super) fn inherit(
        &mut self,
        epoch: Epoch,
        units: u64,
        has_moved: [bool; CALLS],
        mutation: Option<HolderMutation>,
    ) {
        if self.units == 0 && units > 0 {
            self.grace_ticks = TTL_TICKS;
        }
        if self.grace_ticks > 0 && mutation != Some(HolderMutation::UnrecordedAreFree) {
            self.unclaimed = units.saturating_sub(self.in_use() + self.free());
        }
        self.epoch = Some(epoch);
        self.units = units;
        self.handed_over = std::array::from_fn(|call| self.handed_over[call] || has_moved[call]);
    }

    /// The disk may still have the list of a planned stop.
    pub(super) fn drop_units(&mut self) {
        *self = Self { is_record_behind: self.is_record_behind, ..Self::default() };
    }

    pub(super) fn in_use(&self) -> u64 {
        self.checkouts.iter().filter(|ticks| **ticks > 0).count() as u64
    }

    pub(super) fn free(&self) -> u64 {
        self.units.saturating_sub(self.in_use() + self.unclaimed)
    }

    pub(super) fn record(&self) -> ModelRecord {
        ModelRecord { units: self.units, handed_over: self.handed_over, ..ModelRecord::default() }
    }

    pub(super) fn final_record(&self) -> ModelRecord {
        let listed = std::array::from_fn(|call| self.listed[call] || self.is_proven(call));
        ModelRecord { free: self.free(), listed, ..self.record() }
    }

    /// The units that a surrender names as used. Those of hand-overs count, because these may never commit.
    pub(super) fn used_at_surrender(&self) -> Option<u64> {
        require(self.unclaimed == 0 && !self.unproven.contains(&true))?;
        Some(self.in_use() + self.handed_over.map(u64::from).iter().sum::<u64>())
    }

    pub(super) fn grant(&mut self, call: usize) -> Option<()> {
        require(!self.is_record_behind && self.free() > 0)?;
        self.checkouts[call] = TTL_TICKS;
        Some(())
    }

    /// An unknown call claims a unit of the predecessor, or else gets a substitute.
    pub(super) fn renew(&mut self, call: usize, mutation: Option<HolderMutation>) -> Option<()> {
        require(!self.is_record_behind)?;
        require(
            !self.handed_over[call]
                || (self.unclaimed > 0 && mutation == Some(HolderMutation::RenewsHandedOver)),
        )?;
        if self.checkouts[call] == 0 {
            if self.unclaimed == 0 {
                return self.grant(call);
            }
            self.unclaimed -= 1;
            self.unproven[call] = !std::mem::take(&mut self.listed[call])
                && mutation != Some(HolderMutation::ReceiptProvesClaim);
        }
        self.checkouts[call] = TTL_TICKS;
        Some(())
    }

    pub(super) fn check_in(&mut self, call: usize) {
        self.checkouts[call] = 0;
        self.unclaimed += u64::from(std::mem::take(&mut self.unproven[call]));
    }

    pub(super) fn begin_transfer(
        &mut self,
        transfer: UnitTransfer,
        mutation: Option<HolderMutation>,
    ) -> Option<()> {
        require(self.epoch.is_some() && self.unsent.is_none())?;
        match transfer {
            UnitTransfer::Return if mutation == Some(HolderMutation::ReturnsUnclaimed) => {
                self.unclaimed = self.unclaimed.checked_sub(1)?;
            }
            UnitTransfer::Return => require(self.free() > 0)?,
            UnitTransfer::HandOver(call) => {
                require(self.is_proven(call))?;
                self.checkouts[call] = 0;
                self.handed_over[call] = true;
            }
        }
        self.units = self.units.checked_sub(1)?;
        self.unsent = Some(transfer);
        Some(())
    }

    pub(super) fn tick(&mut self) {
        self.checkouts = self.checkouts.map(|ticks| ticks.saturating_sub(1));
        self.grace_ticks = self.grace_ticks.saturating_sub(1);
        if self.grace_ticks == 0 {
            self.unclaimed = 0;
            self.unproven = [false; CALLS];
            self.listed = [false; CALLS];
        }
    }

    fn is_proven(&self, call: usize) -> bool {
        self.checkouts[call] > 0 && !self.unproven[call]
    }
}
