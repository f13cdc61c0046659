use std::collections::BTreeSet;

/// Groups acks, so that one frame settles many deliveries of a channel.
#[derive(Debug, Default)]
pub(super) struct Acks {
    /// The tags of the deliveries that are not settled. The broker closes the channel if one is settled twice.
    pub(super) unsettled: BTreeSet<u64>,
    /// Acked tags whose frame is not sent.
    pub(super) unsent: Vec<u64>,
    /// True while no frames may be sent, because the broker would push further messages.
    pub(super) are_withheld: bool,
}

impl Acks {
    pub(super) fn ack(&mut self, tag: u64) {
        self.unsettled.remove(&tag);
        self.unsent.push(tag);
    }

    /// Returns the number of deliveries after `tag` that are unsettled for the broker.
    pub(super) fn open_after(&self, tag: u64) -> usize {
        self.unsettled.iter().chain(&self.unsent).filter(|other| **other > tag).count()
    }

    /// Returns the frames to send, each as a tag and AMQP's `multiple`.
    pub(super) fn frames(&mut self) -> impl Iterator<Item = (u64, bool)> + use<> {
        let first = self.unsettled.first().copied().unwrap_or(u64::MAX);
        let mut tags = if self.are_withheld { Vec::new() } else { std::mem::take(&mut self.unsent) };
        tags.sort_unstable();
        let singles = tags.split_off(tags.partition_point(|tag| *tag < first));
        tags.pop().map(|last| (last, true)).into_iter().chain(singles.into_iter().map(|tag| (tag, false)))
    }
}

#[test]
fn one_frame_acks_all_tags_below_the_first_gap() {
    let mut acks = Acks { unsettled: (1..=8).collect(), ..Acks::default() };
    let mut ack = |tags: &[u64]| {
        tags.iter().for_each(|tag| acks.ack(*tag));
        acks.frames().collect::<Vec<_>>()
    };
    assert_eq!(ack(&[2, 1, 4]), [(2, true), (4, false)]);
    assert_eq!(ack(&[3]), [(3, true)]);
    assert_eq!(ack(&[6, 7]), [(6, false), (7, false)]);
    assert_eq!(ack(&[5, 8]), [(8, true)]);
}
