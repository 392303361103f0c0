//! The HTTP client of webhooks and S3.
//!
//! **Invariant.** A request goes only to the address that it names: redirects and proxies are not used.

use crate::{SinkConfig, SinkError, tls};
use futures::{StreamExt as _, future::BoxFuture};
use object_store::{
    ClientOptions,
    client::{HttpClient, HttpConnector, HttpError, HttpRequest, HttpResponse, HttpService},
};
use reqwest::{Client, Url, redirect::Policy};

/// What is read of an answer of S3. Those to a put are short.
const S3_ANSWER_BYTES_MAX: usize = 64 << 10;

pub fn client(config: &SinkConfig) -> Result<Client, SinkError> {
    let builder = Client::builder()
        .tls_backend_preconfigured(tls::client_config(config.ca_file.as_deref())?)
        .redirect(Policy::none())
        .no_proxy()
        .user_agent("kvorum");
    builder.build().map_err(|error| SinkError::caused("the HTTP client cannot be set up", &error))
}

/// Parses the setting `name`. The error does not repeat it, since it may hold a token.
pub fn url(name: &str, text: &str) -> Result<Url, SinkError> {
    match Url::parse(text) {
        Ok(url) if ["http", "https"].contains(&url.scheme()) && url.has_host() => Ok(url),
        _ => Err(SinkError::Failed(format!("{name} is not valid: write https://HOST/PATH or http://HOST:PORT/PATH"))),
    }
}

/// Gives `object_store` our client, and cuts off long answers, which it would read whole.
#[derive(Clone, Debug)]
pub struct BoundedClient(pub Client);

impl HttpConnector for BoundedClient {
    fn connect(&self, _options: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(self.clone()))
    }
}

impl HttpService for BoundedClient {
    fn call<'a, 'b>(&'a self, request: HttpRequest) -> BoxFuture<'b, Result<HttpResponse, HttpError>>
    where
        'a: 'b,
        Self: 'b,
    {
        Box::pin(async move {
            let (head, body) = HttpService::call(&self.0, request).await?.into_parts();
            let mut chunks = body.bytes_stream();
            let mut start: Vec<u8> = Vec::new();
            while start.len() < S3_ANSWER_BYTES_MAX {
                let Some(chunk) = chunks.next().await else { break };
                start.extend_from_slice(&chunk?);
            }
            Ok(HttpResponse::from_parts(head, start.into()))
        })
    }
}
