//! Logging in by SASL, and the administration of users.

use crate::kafka::server::access::{Operation, Resource};
use crate::kafka::server::call::{Call, Login, Reply, Session};
use crate::kafka::server::codes::{self, Answer, Refusal, outcome};
use crate::kafka::server::scram::{self, ClientFirst, Credential, Hash, ITERATIONS};
use crate::kafka::server::users::Users;
use crate::kafka::server::wire::alter_user_scram_credentials_request::ScramCredentialUpsertion;
use crate::kafka::server::wire::alter_user_scram_credentials_response::AlterUserScramCredentialsResult;
use crate::kafka::server::wire::describe_user_scram_credentials_response::{
    CredentialInfo, DescribeUserScramCredentialsResult,
};
use crate::kafka::server::wire::{
    AlterUserScramCredentialsRequest, AlterUserScramCredentialsResponse, Bytes,
    DescribeUserScramCredentialsRequest, DescribeUserScramCredentialsResponse,
    SaslAuthenticateRequest, SaslAuthenticateResponse, SaslHandshakeRequest, SaslHandshakeResponse,
    StrBytes, to_i32,
};
use std::collections::BTreeMap;
use std::num::NonZeroU32;

const PLAIN: &str = "PLAIN";

/// The longest name or salt of a user that a client adds.
const FIELD_LEN_MAX: usize = 1024;

pub(crate) async fn handshake(
    call: Call,
    request: SaslHandshakeRequest,
) -> Reply<SaslHandshakeResponse> {
    let mut login = call.session.login.lock();
    if !matches!(*login, Login::Awaited) {
        // The server has no users, or the client has a certificate or has chosen a mechanism before.
        return Reply::Send(message!(SaslHandshakeResponse {
            error_code: codes::ILLEGAL_SASL_STATE
        }));
    }
    let mechanisms = [PLAIN].into_iter().chain(Hash::ALL.map(Hash::mechanism));
    let mut response = message!(SaslHandshakeResponse {
        mechanisms: mechanisms.map(StrBytes::from).collect()
    });
    if !response.mechanisms.contains(&request.mechanism) {
        response.error_code = codes::UNSUPPORTED_SASL_MECHANISM;
        let reason = error!(
            Unsupported,
            "the SASL mechanism {:?} is not supported",
            request.mechanism.as_str()
        );
        return Reply::SendAndClose(response, reason);
    }
    let is_chosen = |hash: &Hash| hash.mechanism() == request.mechanism.as_str();
    *login = Login::Begun {
        scram: Hash::ALL.into_iter().find(is_chosen),
        challenge: None,
        has_raw_tokens: call.version == 0,
    };
    Reply::Send(response)
}

pub(crate) async fn authenticate(
    call: Call,
    request: SaslAuthenticateRequest,
) -> Reply<SaslAuthenticateResponse> {
    let result = take_token(&call.session, &request.auth_bytes);
    let (error_code, error_message) = outcome(&result);
    let response = message!(SaslAuthenticateResponse {
        error_code,
        // Kafka sends an empty message after a success, and not null.
        error_message: Some(error_message.unwrap_or_default()),
        auth_bytes: result.clone().unwrap_or_default(),
    });
    match result {
        Ok(_) => Reply::Send(response),
        Err(refusal) => Reply::SendAndClose(response, refusal.into()),
    }
}

/// Takes the next message of a client's login, and returns that of the server.
pub(crate) fn take_token(session: &Session, token: &[u8]) -> Answer<Bytes> {
    let mut login = session.login.lock();
    let Login::Begun {
        scram, challenge, ..
    } = &mut *login
    else {
        refuse!(ILLEGAL_SASL_STATE, "no SASL handshake is under way");
    };
    let users = &session.service.users;
    let failed = |user: Option<&str>| {
        session.note_failed_login(user);
        refusal!(
            SASL_AUTHENTICATION_FAILED,
            "Authentication failed: Invalid username or password"
        )
    };
    let (user, reply) = match (*scram, challenge.take()) {
        (None, _) => {
            let (user, password) = parse_plain(token).ok_or_else(|| failed(None))?;
            if !has_password(users, user, password) {
                return Err(failed(Some(user)));
            }
            (user.to_owned(), String::new())
        }
        (Some(hash), None) => {
            let first = ClientFirst::parse(token).ok_or_else(|| failed(None))?;
            let credential = users.find(&first.user, hash);
            let credential = credential.unwrap_or_else(|| users.decoy(&first.user, hash));
            let (state, reply) = first.challenge(hash, credential, &scram::nonce()?);
            *challenge = Some(Box::new(state));
            return Ok(reply.into());
        }
        (Some(_), Some(state)) => {
            let reply = state.verify(token);
            let reply = reply.ok_or_else(|| failed(Some(&state.user)))?;
            (state.user, reply)
        }
    };
    let user = user.into();
    session.note_login(&user, scram.map_or(PLAIN, Hash::mechanism));
    *login = Login::Done(Some(user));
    Ok(reply.into())
}

/// The user and the password in a message of the mechanism PLAIN (RFC 4616).
fn parse_plain(token: &[u8]) -> Option<(&str, &str)> {
    let (acts_as, rest) = str::from_utf8(token).ok()?.split_once('\0')?;
    let (user, password) = rest.split_once('\0')?;
    // HMAC pads its key with zeros, so a password with more of them would match, too.
    let is_valid = (acts_as.is_empty() || acts_as == user) && !password.contains('\0');
    is_valid.then_some((user, password))
}

fn has_password(users: &Users, user: &str, password: &str) -> bool {
    for hash in Hash::ALL {
        if let Some(credential) = users.find(user, hash) {
            return credential.matches(hash, password.as_bytes());
        }
    }
    // This takes as long as it does for a user who exists.
    let decoy = users.decoy(user, Hash::Sha256);
    decoy.matches(Hash::Sha256, password.as_bytes())
}

pub(crate) async fn describe_users(
    call: Call,
    request: DescribeUserScramCredentialsRequest,
) -> DescribeUserScramCredentialsResponse {
    let all = call
        .authorize(Operation::Describe, Resource::Cluster)
        .and_then(|()| Ok(call.service().users.all()?));
    let (error_code, error_message) = outcome(&all);
    let mut response = message!(DescribeUserScramCredentialsResponse {
        error_code,
        error_message
    });
    let Ok(all) = all else {
        return response;
    };
    let mut counts = BTreeMap::<&str, usize>::new();
    for user in request.users.iter().flatten() {
        *counts.entry(&user.name).or_default() += 1;
    }
    if counts.is_empty() {
        counts = all.keys().map(|name| (&**name, 1)).collect();
    }
    for (name, count) in counts {
        let describe = |hash| {
            let credential = all.get(name)?.get(&hash)?;
            Some(message!(CredentialInfo {
                mechanism: hash as i8,
                iterations: to_i32(credential.iterations.get()),
            }))
        };
        let infos: Vec<_> = Hash::ALL.into_iter().filter_map(describe).collect();
        let result = if count > 1 {
            Err(refusal!(DUPLICATE_RESOURCE, "the user is named twice"))
        } else if infos.is_empty() {
            Err(refusal!(RESOURCE_NOT_FOUND, "there is no such user"))
        } else {
            Ok(infos)
        };
        let (error_code, error_message) = outcome(&result);
        response
            .results
            .push(message!(DescribeUserScramCredentialsResult {
                user: name.into(),
                error_code,
                error_message,
                credential_infos: result.unwrap_or_default(),
            }));
    }
    response
}

/// The number of a mechanism, and the new credential for it. `None` deletes it.
type UserChange<'a> = (i8, Option<&'a ScramCredentialUpsertion>);

pub(crate) async fn alter_users(
    call: Call,
    request: AlterUserScramCredentialsRequest,
) -> AlterUserScramCredentialsResponse {
    let mut changes = BTreeMap::<&str, Vec<UserChange<'_>>>::new();
    for deletion in &request.deletions {
        let of_user = changes.entry(&deletion.name).or_default();
        of_user.push((deletion.mechanism, None));
    }
    for upsertion in &request.upsertions {
        let of_user = changes.entry(&upsertion.name).or_default();
        of_user.push((upsertion.mechanism, Some(upsertion)));
    }
    let mut results = Vec::new();
    for (name, changes) in changes {
        let (error_code, error_message) = outcome(&alter_user(&call, name, &changes));
        results.push(message!(AlterUserScramCredentialsResult {
            user: name.into(),
            error_code,
            error_message,
        }));
    }
    message!(AlterUserScramCredentialsResponse { results })
}

fn alter_user(call: &Call, name: &str, changes: &[UserChange<'_>]) -> Answer<()> {
    call.authorize(Operation::Alter, Resource::Cluster)?;
    let users = &call.service().users;
    if !(1..=FIELD_LEN_MAX).contains(&name.len()) {
        refuse!(
            UNACCEPTABLE_CREDENTIAL,
            "a name must have 1 to {FIELD_LEN_MAX} bytes"
        );
    }
    users.refresh()?;
    // A stored password that is hidden can be deleted, or it would work again without the other.
    let is_hidden = |hash| users.find_stored(name, hash).is_some();
    let deletes_hidden =
        changes.iter().all(|it| it.1.is_none()) && Hash::ALL.into_iter().any(is_hidden);
    if users.is_configured(name) && !deletes_hidden {
        refuse!(
            POLICY_VIOLATION,
            "this user is part of the server's settings: change it there"
        );
    }
    let mut checked = Vec::new();
    for &(mechanism, upsertion) in changes {
        let Some(hash) = Hash::ALL.into_iter().find(|it| *it as i8 == mechanism) else {
            refuse!(
                UNSUPPORTED_SASL_MECHANISM,
                "there is no SCRAM mechanism {mechanism}"
            );
        };
        if checked.iter().any(|(other, _)| *other == hash) {
            refuse!(DUPLICATE_RESOURCE, "the credential is changed twice");
        }
        if upsertion.is_none() && users.find_stored(name, hash).is_none() {
            refuse!(RESOURCE_NOT_FOUND, "there is no such credential");
        }
        let credential = upsertion.map(|it| credential(hash, it)).transpose()?;
        checked.push((hash, credential));
    }
    users.store(name, &checked)?;
    call.audit("has changed the credentials of a user", name);
    Ok(())
}

fn credential(hash: Hash, upsertion: &ScramCredentialUpsertion) -> Result<Credential, Refusal> {
    let iterations = u32::try_from(upsertion.iterations).unwrap_or(0);
    let (Some(iterations), true) = (
        NonZeroU32::new(iterations),
        ITERATIONS.contains(&iterations),
    ) else {
        refuse!(
            UNACCEPTABLE_CREDENTIAL,
            "the count of iterations must be in {ITERATIONS:?}"
        );
    };
    let (salted, salt) = (&upsertion.salted_password, upsertion.salt.to_vec());
    if salted.is_empty() || !(1..=FIELD_LEN_MAX).contains(&salt.len()) {
        refuse!(
            UNACCEPTABLE_CREDENTIAL,
            "a credential needs a salted password, and a salt of 1 to {FIELD_LEN_MAX} bytes"
        );
    }
    Ok(Credential::from_salted_password(
        hash, salted, salt, iterations,
    ))
}
