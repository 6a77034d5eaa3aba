//! The formats of messages and records: nothing is lost on the way, nothing that is damaged makes a
//! broker panic, and the bytes stay the same.

use crate::broker::replication::Command;
use crate::cluster::codec::{Mirrored, Wire};
use crate::cluster::command::{Proposal, Sender};
use crate::cluster::message::{CopiedRecords, RaftRequest, Request};
use crate::cluster::raft::hard_state::{Checkpoint, HardState};
use crate::cluster::replica_log::BatchSummary;
use crate::cluster::rpc::{Header, Kind};
use crate::cluster::state::State;
use crate::cluster::types::{BrokerInfo, ClusterId, Entry, LeaderId, LogId, Types, Vote};
use crate::coordinator::{self, Action, Commit, CommitEntry, CommitKind, Committed, Host, Profile};
use crate::record::TopicPartition;
use crate::{Error, ErrorKind};
use openraft::raft::{AppendError, AppendResult, ConflictHint, TransferLeaderRequest};
use openraft::{EntryPayload, Membership};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::sync::Arc;

fn commands() -> Vec<Command> {
    let partition = TopicPartition::from(("orders", 2));
    let profile = Profile {
        host: Host {
            node: 7,
            session: 1,
        },
        instance_id: Some("one".into()),
        client_id: "annals".into(),
        subscription: Default::default(),
        assignors: vec!["range".into()],
        session_timeout: std::time::Duration::MAX,
        remote: None,
    };
    let entry = CommitEntry {
        partition: partition.clone(),
        ownership: None,
        committed: Committed {
            topic_id: 1 << 100,
            offset: crate::CommittedOffset::new(3).metadata("by anna"),
            revision: Default::default(),
            leader_epoch: None,
        },
    };
    vec![
        Command::Append {
            topic_id: 1 << 100,
            partition: 2,
            expected_end: Some(3),
            transaction: None,
            must_continue: false,
            batch: vec![4, 5],
        },
        Command::DeleteRecords {
            topic_id: 1,
            partition: 2,
            before: 3,
        },
        Command::CreateTopic {
            name: "orders".into(),
            settings: "settings".to_owned(),
        },
        Command::AlterTopic {
            name: "orders".into(),
            seen: "old".to_owned(),
            settings: "new".to_owned(),
        },
        Command::DeleteTopic {
            name: "orders".into(),
            topic_id: 1,
        },
        coordinator::Command::Commit(Commit {
            group: "billing".into(),
            member: None,
            kind: CommitKind::Start,
            entries: vec![entry],
        })
        .into(),
        coordinator::Command::Member {
            group: "billing".into(),
            member: "annals-1".into(),
            action: Action::Join {
                profile,
                previous: None,
            },
        }
        .into(),
        Command::Group {
            command: coordinator::Command::Assign {
                group: "billing".into(),
                epoch: 2,
                targets: [("annals-1".into(), vec![partition])].into(),
            },
            leader_epoch: Some(3),
        },
        Command::ForgetProducers {
            topic_id: 1,
            partition: 2,
            before: 3,
        },
        Command::Barrier,
        Command::ForgetTopic { topic_id: 1 },
        Command::PreparePartitions {
            name: "orders".into(),
            topic_id: 1,
            numbers: 2..3,
        },
        Command::RemovePartitions { topic_id: 1 },
        Command::AgeGroups {
            millis: 1,
            retention: 2,
        },
        Command::Place {
            shard: 1,
            seen: Some(BTreeSet::from([2])),
            brokers: BTreeSet::from([2, 3]),
        },
        Command::AddShards {
            seen: 3,
            founders: vec![BTreeSet::from([2, 3])],
        },
        Command::StartShard { shard: 4 },
        Command::SetRack {
            broker: 1,
            rack: Some("east".into()),
        },
    ]
}

fn log_id(index: u64) -> LogId {
    LogId {
        leader_id: LeaderId {
            term: 1,
            node_id: 2,
        },
        index,
    }
}

/// Writes and reads a value. Whatever part of it is missing or changed, reading it returns.
#[track_caller]
fn travel<T: Wire + Debug>(value: &T) {
    let bytes = value.to_bytes();
    assert_eq!(
        format!("{value:?}"),
        format!("{:?}", T::from_bytes(&bytes).unwrap())
    );
    for len in 0..bytes.len() {
        assert!(
            T::from_bytes(&bytes[..len]).is_err(),
            "{value:?} was read from its first {len} bytes"
        );
    }
    for at in 0..bytes.len() {
        for other in [0, 1, 0x7f, 0xff] {
            let mut damaged = bytes.clone();
            damaged[at] = other;
            drop(T::from_bytes(&damaged));
        }
    }
}

#[test]
fn values_come_back_as_they_were() {
    commands().iter().for_each(travel);
    let vote = Vote {
        leader_id: LeaderId {
            term: 1,
            node_id: 2,
        },
        committed: true,
    };
    let member = BrokerInfo {
        number: 1,
        address: "10.0.0.1:7400".to_owned(),
        level: 1,
    };
    let members = Membership::new(
        vec![BTreeSet::from([2])],
        BTreeMap::from([(2, member.clone())]),
    )
    .unwrap();
    let sender = Sender {
        node: 1,
        session: 2,
        sequence: 3,
        catalog_len: 4,
    };
    let proposal = Proposal::new(sender, commands().iter());
    assert_eq!(proposal.read().unwrap(), (sender, commands()));
    for payload in [
        EntryPayload::Blank,
        EntryPayload::Normal(proposal.clone()),
        EntryPayload::Membership(members),
    ] {
        travel(&Mirrored(Entry {
            log_id: log_id(3),
            payload,
        }));
    }
    for outcome in [Ok(3..5_u64), Err(Error::new(ErrorKind::Fenced, "too late"))] {
        travel(&Mirrored(outcome));
    }
    let conflict = AppendError::Conflict {
        log_id: log_id(3),
        hint: Some(ConflictHint::new(vec![log_id(1), log_id(2)])),
    };
    let results = [
        Ok(None),
        Ok(Some(log_id(3))),
        Err(conflict),
        Err(AppendError::HigherVote(vote)),
    ];
    for result in results {
        travel(&Mirrored::<AppendResult<Types>>(result));
    }
    let transfer = RaftRequest::Transfer(TransferLeaderRequest::new(vote, 1, Some(log_id(2))));
    let transfer = Request::Raft(1, 2, Box::new(transfer));
    for request in [
        Request::Greet,
        Request::Propose(1, proposal),
        Request::Join(0, 1, member),
        Request::Copy(1, 2, 3),
        transfer,
    ] {
        travel(&request);
    }
    travel(&CopiedRecords {
        log_start: 1,
        time: 2,
        previous: Some(BatchSummary {
            offsets: 5..7,
            leader_epoch: 8,
            max_timestamp: 9,
            count: 2,
            crc: 10,
        }),
        batches: vec![(3, vec![4].into())],
    });

    travel(&State::default());
    let (vote, purged, state) = (Some(vote), Some(log_id(3)), Arc::new(vec![5].into()));
    travel(&HardState {
        node: 1,
        cluster: Some(ClusterId(6)),
        cluster_name: Some("shop".to_owned()),
        starts: 2,
        vote,
        purged,
        shift: 4,
    });
    travel(&Checkpoint {
        node: 1,
        applied: purged,
        state,
        is_installing: true,
    });
}

/// Entries are in journals, and in messages between brokers.
#[test]
fn the_bytes_of_an_entry_stay_the_same() {
    let command = Command::Append {
        topic_id: 0x0a,
        partition: 0x0b,
        expected_end: None,
        transaction: None,
        must_continue: false,
        batch: vec![0xcc, 0xcd],
    };
    let proposal = Proposal::new(
        Sender {
            node: 4,
            session: 5,
            sequence: 6,
            catalog_len: 7,
        },
        [command].iter(),
    );
    let entry = Entry {
        log_id: log_id(3),
        payload: EntryPayload::Normal(proposal),
    };
    let sender: &[u8] = b"\xa4\x64node\x04\x67session\x05\x68sequence\x06\x6bcatalog_len\x07";
    let commands: &[u8] = b"\x81\xa1\x66Append\xa4\x68topic_id\x0a\x69partition\x0b\
        \x6cexpected_end\xf6\x65batch\x42\xcc\xcd";
    let header: &[u8] = b"\xa2\x66log_id\x83\x01\x02\x03\x67payload\xa1\x66Normal\x58\x5d";
    assert_eq!(
        Mirrored(entry).to_bytes().escape_ascii().to_string(),
        [header, sender, commands]
            .concat()
            .escape_ascii()
            .to_string()
    );
}

#[test]
fn fields_and_error_kinds_of_a_later_version_are_tolerated() {
    let sender = b"\xa5\x64node\x04\x63new\x82\x01\xa0\x67session\x05\x68sequence\x06\
        \x6bcatalog_len\x07";
    assert_eq!(Sender::from_bytes(sender).unwrap().catalog_len, 7);
    let error = b"\xa1\x63Err\xa2\x64kind\x63New\x67message\x62no";
    let error = Mirrored::<crate::Result<()>>::from_bytes(error)
        .unwrap()
        .0
        .unwrap_err();
    assert_eq!((error.kind(), &*error.to_string()), (ErrorKind::Io, "no"));
}

#[test]
fn the_bytes_of_a_frame_stay_the_same() {
    let header = Header {
        kind: Kind::Request,
        number: 1,
        cluster: Some(ClusterId(2)),
    };
    let frame = b"\x09\x83\x67Request\x01\x02\xa1\x66Leader\x03";
    assert_eq!(header.to_frame(&Request::Leader(3)), frame);
    assert_eq!(Header::split(frame).unwrap(), (header, &frame[12..]));
    assert!((0..12).all(|len| Header::split(&frame[..len]).is_err()));
    let older = Header::split(&[&[5], &frame[1..]].concat()).unwrap_err();
    assert_eq!(older.kind(), ErrorKind::Unsupported);
}

/// An allocation of these lengths would abort the process, and this depth would overflow its stack.
#[test]
fn lengths_and_nesting_are_not_trusted() {
    let huge = (1_u64 << 60).to_be_bytes();
    let with_huge = |start: &[u8]| [start, &huge].concat();
    let errors = [
        Proposal::from_bytes(&with_huge(b"\x5b")).err(),
        Proposal::from_bytes(&with_huge(b"\x9b")).err(),
        String::from_bytes(&with_huge(b"\x7b")).err(),
        Vec::<Command>::from_bytes(&with_huge(b"\x9b")).err(),
        State::from_bytes(&with_huge(b"\xa1\x68sessions\xbb")).err(),
        State::from_bytes(&[&b"\xa1\x63new"[..], &[0x81; 100_000]].concat()).err(),
    ];
    for error in errors {
        assert_eq!(error.unwrap().kind(), ErrorKind::Corrupt);
    }
}
