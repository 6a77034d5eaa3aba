//! Creating, describing and deleting the entries of access control lists.

use crate::kafka::server::access::{Operation, Resource};
use crate::kafka::server::acl::{Entry, Filter, Lists};
use crate::kafka::server::call::Call;
use crate::kafka::server::codes::{Answer, outcome};
use crate::kafka::server::wire::create_acls_request::AclCreation;
use crate::kafka::server::wire::create_acls_response::AclCreationResult;
use crate::kafka::server::wire::delete_acls_request::DeleteAclsFilter;
use crate::kafka::server::wire::delete_acls_response::{
    DeleteAclsFilterResult, DeleteAclsMatchingAcl,
};
use crate::kafka::server::wire::describe_acls_response::{AclDescription, DescribeAclsResource};
use crate::kafka::server::wire::{
    CreateAclsRequest, CreateAclsResponse, DeleteAclsRequest, DeleteAclsResponse,
    DescribeAclsRequest, DescribeAclsResponse,
};
use std::collections::BTreeSet;
use std::sync::Arc;

/// The most entries of all lists.
const ENTRIES_MAX: usize = 100_000;

/// The lists with all changes that any broker has confirmed, if the client may do `operation`.
fn current_lists(call: &Call, operation: Operation) -> Answer<Arc<Lists>> {
    call.authorize(operation, Resource::Cluster)?;
    let gate = &call.service().gate;
    gate.refresh()?;
    Ok(gate.rules().lists)
}

pub(crate) async fn create_acls(call: Call, request: CreateAclsRequest) -> CreateAclsResponse {
    let to_entry = |wanted: &AclCreation| {
        let entry = Entry {
            resource_type: wanted.resource_type,
            pattern_type: wanted.resource_pattern_type,
            name: wanted.resource_name.to_string(),
            principal: wanted.principal.to_string(),
            host: wanted.host.to_string(),
            operation: wanted.operation,
            permission: wanted.permission_type,
        };
        entry.check().map(|()| entry)
    };
    let entries = Vec::from_iter(request.creations.iter().map(to_entry));
    let created = create(&call, &Vec::from_iter(entries.iter().flatten()));
    let respond = |entry: Answer<Entry>| {
        let (error_code, error_message) = outcome(&created.clone().and(entry));
        message!(AclCreationResult {
            error_code,
            error_message
        })
    };
    message!(CreateAclsResponse {
        results: entries.into_iter().map(respond).collect()
    })
}

fn create(call: &Call, entries: &[&Entry]) -> Answer<()> {
    let lists = current_lists(call, Operation::Alter)?;
    if call.cluster().leaders().has_old_servers {
        refuse!(
            POLICY_VIOLATION,
            "some brokers would ignore access control lists: upgrade all brokers"
        );
    }
    if lists.iter().count() + entries.len() > ENTRIES_MAX {
        refuse!(
            POLICY_VIOLATION,
            "access control lists can have {ENTRIES_MAX} entries"
        );
    }
    call.service().gate.add(entries)?;
    for entry in entries {
        call.audit("has created an access control entry", entry);
    }
    Ok(())
}

pub(crate) async fn describe_acls(
    call: Call,
    request: DescribeAclsRequest,
) -> DescribeAclsResponse {
    let filter = Filter {
        resource_type: request.resource_type_filter,
        pattern_type: request.pattern_type_filter,
        name: request.resource_name_filter.as_deref(),
        principal: request.principal_filter.as_deref(),
        host: request.host_filter.as_deref(),
        operation: request.operation,
        permission: request.permission_type,
    };
    let lists = current_lists(&call, Operation::Describe);
    let lists = lists.and_then(|lists| filter.check().map(|()| lists));
    let (error_code, error_message) = outcome(&lists);
    let entries = lists.iter().flat_map(|lists| lists.iter());
    let mut entries = Vec::from_iter(entries.filter(|entry| filter.matches(entry)));
    entries.sort_unstable();
    let has_same_pattern = |a: &&Entry, b: &&Entry| {
        (a.resource_type, a.pattern_type, &a.name) == (b.resource_type, b.pattern_type, &b.name)
    };
    message!(DescribeAclsResponse {
        error_code,
        error_message,
        resources: entries.chunk_by(has_same_pattern).map(describe).collect(),
    })
}

/// `entries` have one pattern, and are not empty.
fn describe(entries: &[&Entry]) -> DescribeAclsResource {
    let describe = |entry: &&Entry| {
        message!(AclDescription {
            principal: entry.principal.as_str().into(),
            host: entry.host.as_str().into(),
            operation: entry.operation,
            permission_type: entry.permission,
        })
    };
    message!(DescribeAclsResource {
        resource_type: entries[0].resource_type,
        resource_name: entries[0].name.as_str().into(),
        pattern_type: entries[0].pattern_type,
        acls: entries.iter().map(describe).collect(),
    })
}

pub(crate) async fn delete_acls(call: Call, request: DeleteAclsRequest) -> DeleteAclsResponse {
    let lists = current_lists(&call, Operation::Alter);
    // Each filter reports all that it matches, so the count of reports needs a limit of its own.
    let mut room = 2 * ENTRIES_MAX;
    let find = |wanted: &DeleteAclsFilter| -> Answer<Vec<&Entry>> {
        let lists = lists.as_ref().map_err(Clone::clone)?;
        let filter = Filter {
            resource_type: wanted.resource_type_filter,
            pattern_type: wanted.pattern_type_filter,
            name: wanted.resource_name_filter.as_deref(),
            principal: wanted.principal_filter.as_deref(),
            host: wanted.host_filter.as_deref(),
            operation: wanted.operation,
            permission: wanted.permission_type,
        };
        filter.check()?;
        let found = Vec::from_iter(lists.iter().filter(|entry| filter.matches(entry)));
        let too_many = || refusal!(POLICY_VIOLATION, "the filters match too many entries");
        room = room.checked_sub(found.len()).ok_or_else(too_many)?;
        Ok(found)
    };
    let found = Vec::from_iter(request.filters.iter().map(find));
    let distinct = BTreeSet::from_iter(found.iter().flatten().flatten().copied());
    let deleted = delete(&call, &Vec::from_iter(distinct));
    let respond = |found: Answer<Vec<&Entry>>| {
        let found = deleted.clone().and(found);
        let (error_code, error_message) = outcome(&found);
        message!(DeleteAclsFilterResult {
            error_code,
            error_message,
            matching_acls: found.into_iter().flatten().map(describe_deleted).collect(),
        })
    };
    message!(DeleteAclsResponse {
        filter_results: found.into_iter().map(respond).collect()
    })
}

fn delete(call: &Call, entries: &[&Entry]) -> Answer<()> {
    if !entries.is_empty() {
        call.service().gate.remove(entries)?;
    }
    for entry in entries {
        call.audit("has deleted an access control entry", entry);
    }
    Ok(())
}

fn describe_deleted(entry: &Entry) -> DeleteAclsMatchingAcl {
    message!(DeleteAclsMatchingAcl {
        error_message: None,
        resource_type: entry.resource_type,
        resource_name: entry.name.as_str().into(),
        pattern_type: entry.pattern_type,
        principal: entry.principal.as_str().into(),
        host: entry.host.as_str().into(),
        operation: entry.operation,
        permission_type: entry.permission,
    })
}
