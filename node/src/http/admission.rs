//! Enforces what a route's declaration says, before its handler runs.

use std::sync::Arc;

use axum::RequestExt;
use axum::extract::{RawPathParams, Request, State};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};

use crate::api::failure::Failure;
use crate::api::route::{Access, ApiRoute};
use crate::api::{ErrorKind, ONLY_ADMIN};
use crate::auth::Caller;
use crate::http::request::{GuestMarker, authenticate};
use crate::http::state::HttpServer;
use crate::metrics::Route;

/// Hands an admitted request to its handler, with the [`Caller`] as an extension.
pub(super) async fn admit(
    State((server, route)): State<(Arc<HttpServer>, &'static ApiRoute)>,
    mut request: Request,
    next: Next,
) -> Response {
    let mut response = match identify(&server, route, &mut request).await {
        Ok(caller) => {
            request.extensions_mut().insert(caller);
            next.run(request).await
        }
        Err(failure) => failure.into_response(),
    };
    if route.is_push {
        response.extensions_mut().insert(Route::Push);
    }
    response
}

async fn identify(
    server: &HttpServer,
    route: &ApiRoute,
    request: &mut Request,
) -> Result<Caller, Failure> {
    if route.needs_cluster {
        server.services.cluster.require_started().await?;
    }
    let parameters = request.extract_parts::<RawPathParams>().await;
    let parameters = parameters.map_err(Failure::bad_request)?;
    let cache = parameters.iter().find(|(key, _)| *key == "name");
    let caller = authenticate(server, request.headers());
    authorize(server, route, &caller, cache.map(|(_, name)| name), request)?;
    Ok(caller)
}

fn authorize(
    server: &HttpServer,
    route: &ApiRoute,
    caller: &Caller,
    cache: Option<&str>,
    request: &Request,
) -> Result<(), Failure> {
    let services = &server.services;
    let headers = request.headers();
    if !route.is_for_visitors && server.is_visitor(caller, headers) {
        return services.require_admin_token(caller);
    }
    let is_open = || cache.is_none_or(|name| server.is_open(name, headers));
    if route.is_for_guests && request.extensions().get::<GuestMarker>().is_some() && is_open() {
        return Ok(());
    }
    let name = cache.unwrap_or_default();
    let is_allowed = match route.access {
        Access::Admin => return require_admin(server, caller),
        Access::Right(right) => right.is_among(&services.rights(caller, name)),
        Access::Reader => server.may_serve(name, headers),
        Access::Writer => matches!(caller, Caller::Token(_)),
        Access::AnyToken => services.has_valid_token(caller),
        Access::Anyone | Access::Attic(_) => true,
    };
    if is_allowed {
        return Ok(());
    }
    services.require_admin_token(caller)
}

/// Tells the holder of a valid token that no right would allow the request.
pub(super) fn require_admin(server: &HttpServer, caller: &Caller) -> Result<(), Failure> {
    if *caller != Caller::Admin && server.services.has_valid_token(caller) {
        return Err(Failure::new(ErrorKind::Forbidden, ONLY_ADMIN));
    }
    server.services.require_admin_token(caller)
}
