//! The HTTP client of object stores. The library's own gives each request 30 seconds in total,
//! which a slow link exceeds while it makes progress.

use std::time::Duration;

use http::{Method, StatusCode, header::AUTHORIZATION};
use object_store::{
    ClientOptions,
    client::{
        HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse,
        HttpService, ReqwestConnector,
    },
};
use tokio::time::timeout;

/// The time for which a store may be silent.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// The same for the completion of a multipart upload, which S3 says can take several minutes.
const COMPLETION_TIMEOUT: Duration = Duration::from_mins(20);
/// The client does not report the progress of an upload, so each gets the time that this rate needs.
const UPLOAD_BYTES_PER_SECOND_MIN: u64 = 16 << 10;
/// Ends a response to an upload that stops after its headers.
const UPLOAD_READ_TIMEOUT: Duration = Duration::from_hours(6);

#[derive(Debug)]
pub(super) struct Connector;

impl HttpConnector for Connector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        let client = |stall| {
            let options = options.clone().with_timeout_disabled().with_read_timeout(stall);
            ReqwestConnector::default().connect(&options)
        };
        let (downloads, uploads) = (client(STALL_TIMEOUT)?, client(UPLOAD_READ_TIMEOUT)?);
        Ok(HttpClient::new(Clients { downloads, uploads }))
    }
}

/// A read timeout also runs while a request is being sent, so uploads need a client of their own.
#[derive(Debug)]
struct Clients {
    downloads: HttpClient,
    uploads: HttpClient,
}

#[tonic::async_trait]
impl HttpService for Clients {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let signature = request.headers().get(AUTHORIZATION).cloned();
        // `is_empty` of object_store 0.14.3 is inverted for the body of an upload.
        let response = if request.body().content_length() == 0 {
            self.downloads.execute(request).await?
        } else {
            let limit = upload_timeout(&request);
            let sent = timeout(limit, self.uploads.execute(request)).await;
            sent.map_err(|elapsed| HttpError::new(HttpErrorKind::Timeout, elapsed))??
        };

        let signature = signature.as_ref().and_then(|it| it.to_str().ok()).unwrap_or_default();
        match other_region(&response, signature) {
            Some(region) => {
                let why = format!("the bucket is in another region; set AWS_REGION={region}");
                Err(HttpError::new_boxed(HttpErrorKind::InvalidRequest, why.into()))
            }
            None => Ok(response),
        }
    }
}

fn upload_timeout(request: &HttpRequest) -> Duration {
    let query = request.uri().query().unwrap_or_default();
    let is_completion = (request.method() == Method::POST && query.contains("uploadId="))
        || query.contains("comp=blocklist");
    let sending = request.body().content_length() as u64 / UPLOAD_BYTES_PER_SECOND_MIN;
    Duration::from_secs(sending) + if is_completion { COMPLETION_TIMEOUT } else { STALL_TIMEOUT }
}

/// The region of a bucket, if S3 has rejected a request because it was signed for another.
fn other_region<'a>(response: &'a HttpResponse, signature: &str) -> Option<&'a str> {
    let region = response.headers().get("x-amz-bucket-region")?.to_str().ok()?;
    let is_rejected =
        [StatusCode::MOVED_PERMANENTLY, StatusCode::BAD_REQUEST].contains(&response.status());
    (is_rejected && !signature.contains(&format!("/{region}/"))).then_some(region)
}
