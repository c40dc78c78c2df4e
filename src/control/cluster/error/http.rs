//! Errors in the control API. Rust allows these conversions only in the package of [`Failure`].

use axum::{
    Extension, Json,
    extract::rejection::{JsonRejection, PathRejection, QueryRejection},
    response::{IntoResponse, Response},
};

use super::{Code, ErrorBody, Failure};

/// Maximum length of a request body, in bytes: more than a value of 64 KiB in base64. A longer one gets the error `too_large`.
pub const BODY_MAX: usize = 1024 * 1024;

impl IntoResponse for Failure {
    fn into_response(self) -> Response {
        // Layers read the error from the extension.
        let extension = Extension(self.clone());
        (
            self.code.status(),
            extension,
            Json(ErrorBody { error: self }),
        )
            .into_response()
    }
}

impl From<JsonRejection> for Failure {
    fn from(rejection: JsonRejection) -> Self {
        if rejection.status() == Code::TooLarge.status() {
            return too_large();
        }
        Self::new(Code::BadRequest, rejection.body_text())
    }
}

impl From<QueryRejection> for Failure {
    fn from(rejection: QueryRejection) -> Self {
        Self::new(Code::BadRequest, rejection.body_text())
    }
}

impl From<PathRejection> for Failure {
    fn from(rejection: PathRejection) -> Self {
        // Users of the command line have typed no URL.
        Self::new(
            Code::BadRequest,
            rejection.body_text().replace("Invalid URL: ", ""),
        )
    }
}

/// Returns the error for a body above [`BODY_MAX`].
pub fn too_large() -> Failure {
    let message =
        format!("the body of the request is too long: at most {BODY_MAX} bytes are allowed");
    Failure::new(Code::TooLarge, message)
}
