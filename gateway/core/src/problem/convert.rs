//! Converts the errors of lower crates into problems. It is separate so that [`Problem`] itself does not refer to those crates.

use axum::http::{HeaderValue, StatusCode, header};
use ultrakv_actors::{BudgetError, PutError, RequestError, RetainError};
use ultrakv_cache::PutRefusal;
use ultrakv_cluster::backup::BackupError;
use ultrakv_cluster::prompt::EraseError;
use ultrakv_cluster::{
    AccessError, EntryError, EntryRefusal, OperateError, PinError, PurgeError, UnknownService,
};

use super::Problem;

impl From<RequestError> for Problem {
    fn from(error: RequestError) -> Self {
        let status = match error {
            RequestError::Busy => StatusCode::TOO_MANY_REQUESTS,
            RequestError::Deadline => StatusCode::GATEWAY_TIMEOUT,
            RequestError::Stopped => StatusCode::SERVICE_UNAVAILABLE,
        };
        let problem = Self::new(status, error.code(), error.to_string());
        match error {
            RequestError::Busy | RequestError::Stopped => problem.retry_after(1),
            RequestError::Deadline => problem,
        }
    }
}

impl From<PutError> for Problem {
    fn from(error: PutError) -> Self {
        match error {
            PutError::Refused(why) => Self::from(why),
            PutError::Request(error) => Self::from(error),
        }
    }
}

impl From<PutRefusal> for Problem {
    fn from(why: PutRefusal) -> Self {
        let status = match why {
            PutRefusal::TooLarge => StatusCode::PAYLOAD_TOO_LARGE,
            PutRefusal::NoRoom | PutRefusal::PinQuota | PutRefusal::Quota => {
                StatusCode::INSUFFICIENT_STORAGE
            }
            PutRefusal::Malformed => StatusCode::BAD_REQUEST,
            PutRefusal::Gone => StatusCode::CONFLICT,
        };
        Self::new(status, why.code(), why.to_string())
    }
}

impl From<BudgetError> for Problem {
    fn from(error: BudgetError) -> Self {
        let status = match error {
            BudgetError::Request(error) => return Self::from(error),
            BudgetError::Pinned { .. } => StatusCode::CONFLICT,
            BudgetError::TooSmall { .. }
            | BudgetError::TooLarge { .. }
            | BudgetError::Entries { .. } => StatusCode::BAD_REQUEST,
        };
        Self::new(status, error.code(), error.to_string())
    }
}

impl From<EntryError> for Problem {
    fn from(error: EntryError) -> Self {
        let status = match error {
            EntryError::Request(error) => return Self::from(error),
            EntryError::OutcomeUnknown(_) | EntryError::Unavailable => {
                StatusCode::SERVICE_UNAVAILABLE
            }
            EntryError::Refused(why) => return Self::from(why),
            EntryError::Conflict { .. } => StatusCode::PRECONDITION_FAILED,
            EntryError::DomainPurged => StatusCode::CONFLICT,
        };
        let problem = Self::new(status, error.code(), error.to_string());
        match error {
            EntryError::Conflict {
                version: Some(version),
            } => match HeaderValue::from_str(&format!("\"{version}\"")) {
                Ok(tag) => problem.header(header::ETAG, tag),
                Err(_) => problem,
            },
            _ => problem,
        }
    }
}

impl From<EntryRefusal> for Problem {
    fn from(why: EntryRefusal) -> Self {
        let status = match why {
            EntryRefusal::TooLarge => StatusCode::PAYLOAD_TOO_LARGE,
            // Any other variant, including newer ones, is treated as a lack of capacity.
            _ => StatusCode::INSUFFICIENT_STORAGE,
        };
        Self::new(status, why.code(), why.to_string())
    }
}

impl From<UnknownService> for Problem {
    fn from(error: UnknownService) -> Self {
        let status = if error.is_early {
            StatusCode::SERVICE_UNAVAILABLE
        } else {
            // The caller was admitted under this name, so the settings must have changed since.
            StatusCode::FORBIDDEN
        };
        Self::new(status, error.code(), error.to_string())
    }
}

impl From<PurgeError> for Problem {
    fn from(error: PurgeError) -> Self {
        let status = match &error {
            PurgeError::Unknown(unknown) => return Self::from(unknown.clone()),
            PurgeError::Unconfirmed { .. } => StatusCode::GATEWAY_TIMEOUT,
            PurgeError::Unordered(_) => StatusCode::SERVICE_UNAVAILABLE,
            PurgeError::Stopped(cause) => Self::from(*cause).status(),
        };
        Self::new(status, error.code(), error.to_string())
    }
}

impl From<RetainError> for Problem {
    fn from(error: RetainError) -> Self {
        let status = match error {
            RetainError::Quota | RetainError::Full | RetainError::WriteBudget => {
                StatusCode::INSUFFICIENT_STORAGE
            }
            RetainError::NotCached => StatusCode::CONFLICT,
            _ => StatusCode::GATEWAY_TIMEOUT,
        };
        Self::new(status, error.code(), error.to_string())
    }
}

impl From<EraseError> for Problem {
    fn from(error: EraseError) -> Self {
        Self::new(
            StatusCode::GATEWAY_TIMEOUT,
            "erasure_unconfirmed",
            error.to_string(),
        )
    }
}

impl From<AccessError> for Problem {
    fn from(error: AccessError) -> Self {
        let status = match &error {
            AccessError::Refused(_) => StatusCode::CONFLICT,
            AccessError::Unordered(_) => StatusCode::SERVICE_UNAVAILABLE,
            AccessError::Unconfirmed { .. } => StatusCode::GATEWAY_TIMEOUT,
            AccessError::Unsaved => StatusCode::INSUFFICIENT_STORAGE,
        };
        Self::new(status, error.code(), error.to_string())
    }
}

impl From<BackupError> for Problem {
    fn from(error: BackupError) -> Self {
        let status = match &error {
            BackupError::Damaged(_) | BackupError::Newer(_) | BackupError::Interrupted(_) => {
                StatusCode::BAD_REQUEST
            }
            BackupError::Unknown(_) | BackupError::NotFound => StatusCode::NOT_FOUND,
            BackupError::Mismatch(_) | BackupError::Location(_) | BackupError::Running => {
                StatusCode::CONFLICT
            }
            BackupError::Unavailable(_) | BackupError::Incomplete(_) => {
                StatusCode::SERVICE_UNAVAILABLE
            }
            BackupError::Storage(_) => StatusCode::INTERNAL_SERVER_ERROR,
        };
        Self::new(status, error.code(), error.to_string())
    }
}

impl From<PinError> for Problem {
    fn from(error: PinError) -> Self {
        let status = match &error {
            PinError::Unknown(_) => StatusCode::NOT_FOUND,
            PinError::Access(cause) => return Self::from(cause.clone()),
            PinError::Request(cause) => {
                let status = Self::from(*cause).status();
                let problem = Self::new(status, error.code(), error.to_string());
                return problem.hint("repeat the request, which is safe");
            }
        };
        Self::new(status, error.code(), error.to_string())
    }
}

impl From<OperateError> for Problem {
    fn from(error: OperateError) -> Self {
        let status = match &error {
            OperateError::BadSeed { .. } => StatusCode::BAD_REQUEST,
            OperateError::UnknownNode(_) | OperateError::UnknownJob(_) => StatusCode::NOT_FOUND,
            OperateError::NoCluster
            | OperateError::LastMember(_)
            | OperateError::JobRunning(_)
            | OperateError::JobOver { .. }
            | OperateError::WrongState { .. }
            | OperateError::Member { .. }
            | OperateError::TooOld(_)
            | OperateError::Refused(_) => StatusCode::CONFLICT,
            OperateError::NoSeed { .. } | OperateError::NoQuorum => StatusCode::SERVICE_UNAVAILABLE,
            OperateError::Access(cause) => Self::from(cause.clone()).status(),
            OperateError::Request(cause) => Self::from(*cause).status(),
        };
        let problem = Self::new(status, error.code(), error.to_string());
        match status {
            StatusCode::SERVICE_UNAVAILABLE | StatusCode::TOO_MANY_REQUESTS => {
                problem.retry_after(1)
            }
            _ if matches!(error, OperateError::Request(RequestError::Deadline)) => problem.hint(
                "the operation may have been applied: check `ultrakv cluster jobs` before you retry",
            ),
            _ => problem,
        }
    }
}

#[cfg(test)]
mod tests {
    use ultrakv_cluster::NodeId;

    use super::*;

    #[test]
    fn operator_errors_indicate_whether_to_retry() {
        let convert = |error: OperateError| {
            let problem = Problem::from(error);
            (problem.status().as_u16(), problem.code())
        };
        assert_eq!(convert(OperateError::NoCluster), (409, "no_cluster"));
        assert_eq!(convert(OperateError::NoQuorum), (503, "no_quorum"));
        assert_eq!(
            convert(OperateError::UnknownNode(NodeId::default())),
            (404, "unknown_member")
        );
        assert_eq!(
            convert(OperateError::Request(RequestError::Deadline)),
            (504, "deadline")
        );
        assert_eq!(
            convert(OperateError::Request(RequestError::Busy)),
            (429, "busy")
        );
        let late = Problem::from(OperateError::Request(RequestError::Deadline)).body(None);
        assert!(late.hint.contains("cluster jobs"), "{}", late.hint);
    }
}
