//! Requests for what annals lacks: delegation tokens, quotas on rates, and feature flags.
//!
//! They get the answers of a Kafka in which none of these is configured. A server that left them
//! out would break consoles, and monitors would take it for an old version of Kafka.

use crate::kafka::server::access::{Operation, Resource};
use crate::kafka::server::call::Call;
use crate::kafka::server::codes::{self, Answer, outcome};
use crate::kafka::server::wire::alter_client_quotas_response::{EntityData, EntryData};
use crate::kafka::server::wire::*;

/// Kafka checks first whether the client has logged in.
fn token_refusal(call: &Call) -> i16 {
    match call.user() {
        Some(_) => codes::DELEGATION_TOKEN_AUTH_DISABLED,
        None => codes::DELEGATION_TOKEN_REQUEST_NOT_ALLOWED,
    }
}

macro_rules! token_apis {
    ($($function:ident: $request:ident => $response:ident,)*) => {$(
        pub(crate) async fn $function(call: Call, _: $request) -> $response {
            message!($response { error_code: token_refusal(&call) })
        }
    )*};
}

token_apis! {
    create_token: CreateDelegationTokenRequest => CreateDelegationTokenResponse,
    renew_token: RenewDelegationTokenRequest => RenewDelegationTokenResponse,
    expire_token: ExpireDelegationTokenRequest => ExpireDelegationTokenResponse,
    describe_tokens: DescribeDelegationTokenRequest => DescribeDelegationTokenResponse,
}

pub(crate) async fn describe_quotas(
    call: Call,
    _: DescribeClientQuotasRequest,
) -> DescribeClientQuotasResponse {
    let allowed = call.authorize(Operation::DescribeConfigs, Resource::Cluster);
    let (error_code, error_message) = outcome(&allowed);
    message!(DescribeClientQuotasResponse {
        error_code,
        error_message,
        entries: allowed.ok().map(|()| Vec::new()),
    })
}

/// Removing a quota succeeds, because there is none.
pub(crate) async fn alter_quotas(
    call: Call,
    request: AlterClientQuotasRequest,
) -> AlterClientQuotasResponse {
    let allowed = call.authorize(Operation::AlterConfigs, Resource::Cluster);
    let mut response = AlterClientQuotasResponse::default();
    for entry in request.entries {
        let mut altered = allowed.clone();
        if entry.ops.iter().any(|operation| !operation.remove) {
            altered = altered.and(Err(refusal!(INVALID_REQUEST, "there are no quotas")));
        }
        let (error_code, error_message) = outcome(&altered);
        let entity = entry.entity.into_iter().map(|it| {
            message!(EntityData {
                entity_type: it.entity_type,
                entity_name: it.entity_name,
            })
        });
        response.entries.push(message!(EntryData {
            error_code,
            error_message,
            entity: entity.collect(),
        }));
    }
    response
}

pub(crate) async fn update_features(
    call: Call,
    _: UpdateFeaturesRequest,
) -> UpdateFeaturesResponse {
    let allowed = call.authorize(Operation::Alter, Resource::Cluster);
    let updated: Answer<()> = allowed.and(Err(refusal!(
        INVALID_UPDATE_VERSION,
        "there are no feature flags: a cluster raises its level when all brokers are upgraded"
    )));
    let (error_code, error_message) = outcome(&updated);
    message!(UpdateFeaturesResponse {
        error_code,
        error_message
    })
}
