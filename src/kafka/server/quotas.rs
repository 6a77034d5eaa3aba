//! Asks the [ledger](super::ledger) before a request makes a group, a transaction or a topic grow.
//!
//! The claims have to be kept until the change is applied.

use crate::Result;
use crate::coordinator::{Command, Growth, Pool, TransactionAction};
use crate::kafka::server::call::{Call, Service};
use crate::kafka::server::codes::{self, Answer, Refusal};
use crate::kafka::server::group_settings::GROUPS_MAX;
use crate::kafka::server::ledger::{Claim, Demand, Limit, Meter};
use crate::kafka::server::shares::Principal;
use crate::storage::topic_kind::TopicKind;
use std::collections::BTreeMap;
use std::sync::Arc;

impl Meter for Service {
    fn max(&self, limit: Limit) -> usize {
        match limit {
            Limit::Coordinator(pool) => pool.max(),
            Limit::GroupSettings => GROUPS_MAX,
            Limit::Partitions => self.options.partitions_max,
        }
    }

    fn measure(&self, limit: Limit) -> Result<Vec<(Arc<str>, usize)>> {
        Ok(match limit {
            Limit::Coordinator(pool) => self.broker.loaded_groups()?.read(|it| it.usage(pool)),
            Limit::GroupSettings => {
                let groups = self.group_settings.groups()?.into_iter();
                groups.map(|name| (name, 1)).collect()
            }
            Limit::Partitions => {
                let measure = |name: String| {
                    let count = self.broker.topic(&name).ok()?.partition_count();
                    (TopicKind::of(&name) != TopicKind::Server)
                        .then(|| (name.into(), count as usize))
                };
                let names = self.broker.topics()?.into_iter();
                names.filter_map(measure).collect()
            }
        })
    }
}

/// Whether the client has shares. Otherwise only the limits of the coordinator apply.
fn has_shares(call: &Call) -> bool {
    call.user().is_some()
}

pub(crate) fn claim<'a>(
    call: &'a Call,
    limit: Limit,
    name: Option<Arc<str>>,
    amount: usize,
) -> Answer<Option<Claim<'a>>> {
    if !has_shares(call) && limit != Limit::Partitions {
        return Ok(None);
    }
    claim_for(call, call.session.principal(), limit, name, amount)
}

fn claim_for<'a>(
    call: &'a Call,
    principal: Principal,
    limit: Limit,
    name: Option<Arc<str>>,
    amount: usize,
) -> Answer<Option<Claim<'a>>> {
    if amount == 0 {
        return Ok(None);
    }
    let service = call.service();
    let demand = Demand {
        // Any broker creates topics, and only one coordinates.
        server_count: match (limit, &principal) {
            (Limit::Partitions, Principal::User(_)) => call.cluster().endpoints.len(),
            _ => 1,
        },
        principal: principal.clone(),
        limit,
        name,
        amount,
    };
    let room = match service.ledger.claim(service, demand)? {
        Ok(claim) => return Ok(Some(claim)),
        Err(room) => room,
    };
    call.session.note_limit(limit.name());
    let code = match limit {
        Limit::Coordinator(Pool::Members | Pool::Assignments) => codes::GROUP_MAX_SIZE_REACHED,
        _ => codes::POLICY_VIOLATION,
    };
    let left = match principal {
        Principal::Anyone => "are left",
        _ => "are left for this request, because each user gets only a share",
    };
    let (name, max) = (limit.name(), service.max(limit));
    let message =
        format_args!("the limit of {name} is {max}: this needs {amount}, and {room} {left}");
    Err(Refusal::new(code, message))
}

fn claim_all(call: &Call, growth: Growth) -> Answer<Vec<Option<Claim<'_>>>> {
    let claim = |(pool, name, amount)| claim(call, Limit::Coordinator(pool), Some(name), amount);
    growth.into_iter().map(claim).collect()
}

pub(crate) fn claim_for_command<'a>(
    call: &'a Call,
    command: &Command,
) -> Answer<Vec<Option<Claim<'a>>>> {
    if !has_shares(call) {
        return Ok(Vec::new());
    }
    let topics = command.assigned_profile().into_iter();
    let topics = topics.flat_map(|profile| &profile.subscription.topics);
    let count = |name: &str| Some(call.broker().topic(name).ok()?.partition_count());
    let counts = BTreeMap::from_iter(topics.filter_map(|name| Some((&**name, count(name)?))));
    let groups = call.broker().loaded_groups()?;
    claim_all(call, groups.read(|it| it.growth(command, &counts)))
}

pub(crate) fn claim_for_transaction<'a>(
    call: &'a Call,
    id: &Arc<str>,
    action: &TransactionAction,
) -> Answer<Vec<Option<Claim<'a>>>> {
    if !has_shares(call) {
        return Ok(Vec::new());
    }
    let groups = call.broker().loaded_groups()?;
    claim_all(call, groups.read(|it| it.growth_by_transaction(id, action)))
}

pub(crate) fn ensure_topic_size(call: &Call, count: u32) -> Answer<()> {
    let count_max = call.service().options.topic_partitions_max;
    if count > count_max {
        call.session.note_limit("topic_partitions");
        refuse!(
            POLICY_VIOLATION,
            "a topic can have {count_max} partitions here, and this one would have {count}"
        );
    }
    Ok(())
}

/// For a topic that is to grow from `present` to `count` partitions.
pub(crate) fn claim_partitions<'a>(
    call: &'a Call,
    topic: &str,
    present: u32,
    count: u32,
) -> Answer<Vec<Option<Claim<'a>>>> {
    ensure_topic_size(call, count)?;
    let added = count.saturating_sub(present) as usize;
    let mut claims = vec![claim(call, Limit::Partitions, Some(topic.into()), added)?];
    let Some(user) = call.user() else {
        return Ok(claims);
    };
    let groups = call.broker().loaded_groups()?;
    for (pool, mut readers) in groups.read(|it| it.growth_by_partition(topic)) {
        let limit = Limit::Coordinator(pool);
        let growth =
            |readers: &[(_, usize)]| added.saturating_mul(readers.iter().map(|it| it.1).sum());
        let of_all = growth(&readers);
        call.service()
            .ledger
            .retain_owned(limit, user, &mut readers, |it| &it.0);
        let own = growth(&readers);
        claims.push(claim(call, limit, None, own)?);
        // The groups of other users only have to fit into the whole limit.
        claims.push(claim_for(
            call,
            Principal::Anyone,
            limit,
            None,
            of_all - own,
        )?);
    }
    Ok(claims)
}
