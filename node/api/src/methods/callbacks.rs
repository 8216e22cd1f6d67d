//! Whom a request may ask to be told of the end of a workflow, an update or an activity.

use everlog_engine::{
    base::{access::Role, limits::Limits},
    workflow::nexus::callback::{OperationRef, SYSTEM_URL, TOKEN_HEADER},
};
use everlog_proto::api::common::v1::{Callback, callback};
use tonic::Status;

use crate::{
    auth::Need,
    call::Scope,
    checks::{
        addresses::{self, AllowedAddress},
        url,
    },
};

/// `frontend.callbackURLMaxLength`
const URL_BYTES_MAX: usize = 1000;
/// `frontend.callbackHeaderMaxLength`
const HEADER_BYTES_MAX: usize = 8 << 10;

/// Checks callbacks, and their caller's right to them. The names of their headers get small letters.
pub(crate) fn prepare(scope: &Scope, callbacks: &mut [Callback], is_enabled: bool) -> Result<(), Status> {
    if !is_enabled && !callbacks.is_empty() {
        return rejected("completion callbacks are not enabled for this namespace");
    }
    check(callbacks, &scope.limits, &scope.call.shared.api(&scope.namespace.name).callback_addresses)?;
    authorize(scope, callbacks)
}

/// A callback completes an operation, and whoever reads that operation can write its token. So a token that the cluster
/// has not signed for a handler needs `write` in the operation's namespace. Other servers judge their own tokens.
fn authorize(scope: &Scope, callbacks: &[Callback]) -> Result<(), Status> {
    let (caller, shared) = (&scope.call.caller, &scope.call.shared);
    for callback in callbacks {
        let Some(callback::Variant::Nexus(nexus)) = &callback.variant else { continue };
        if nexus.url != SYSTEM_URL {
            continue;
        }
        let tokens = nexus.header.iter().filter(|(name, _)| name.eq_ignore_ascii_case(TOKEN_HEADER));
        let unsigned = tokens.filter(|(_, token)| !shared.signer().has_signed(token));
        for operation in unsigned.filter_map(|(_, token)| OperationRef::decode(token)) {
            let namespace = shared.backend.namespace_by_id(&operation.run.workflow.namespace_id);
            caller.check(shared, Need::Role(Role::Write), namespace.as_ref().map(|it| it.name.as_str()))?;
        }
    }
    Ok(())
}

/// Callbacks are few, and lead to this cluster or to an allowed address.
fn check(callbacks: &mut [Callback], limits: &Limits, allowed: &[AllowedAddress]) -> Result<(), Status> {
    let most = limits.callbacks_max;
    if callbacks.len() > most {
        return rejected(format!("cannot attach more than {most} callbacks to an execution"));
    }
    for callback in callbacks {
        let nexus = match &mut callback.variant {
            Some(callback::Variant::Nexus(nexus)) => nexus,
            Some(callback::Variant::Internal(_)) => {
                return rejected("unsupported callback variant: *common.Callback_Internal_");
            }
            Some(callback::Variant::NexusHandler(_)) => {
                return rejected("unsupported callback variant: *common.Callback_NexusHandler_");
            }
            None => return Err(Status::unimplemented("unknown callback variant: <nil>")),
        };
        if nexus.url.len() > URL_BYTES_MAX {
            let message =
                format!("invalid url: url length longer than max length allowed of {URL_BYTES_MAX}");
            return rejected(message);
        }
        if nexus.url != SYSTEM_URL {
            match url::scheme(&nexus.url) {
                Err(fault) => return rejected(format!("invalid callback url: {fault}")),
                Ok(scheme) if scheme != "http" && scheme != "https" => {
                    return rejected(format!(
                        "invalid url: unknown scheme: {}",
                        nexus.url.replace(' ', "%20")
                    ));
                }
                Ok(_) => addresses::check(allowed, &nexus.url).map_err(Status::invalid_argument)?,
            };
        }
        let bytes: usize = nexus.header.iter().map(|(name, value)| name.len() + value.len()).sum();
        if bytes > HEADER_BYTES_MAX {
            return rejected(format!(
                "invalid header: header size longer than max allowed size of {HEADER_BYTES_MAX}"
            ));
        }
        let header = std::mem::take(&mut nexus.header);
        nexus.header = header.into_iter().map(|(name, value)| (name.to_lowercase(), value)).collect();
    }
    Ok(())
}

fn rejected<T>(message: impl Into<String>) -> Result<T, Status> {
    Err(Status::invalid_argument(message))
}
