//! Builds the router from the [declared routes](crate::api::routes). Each submodule has the handlers of one group.

use std::sync::Arc;

use axum::Router;
use axum::extract::Request;
use axum::middleware::from_fn_with_state;
use axum::routing::{MethodFilter, MethodRouter, on};

use crate::api::failure::Failure;
use crate::api::route::ApiRoute;
use crate::api::{ErrorKind, PREFIX, routes};
use crate::http::admission::{admit, require_admin};
use crate::http::request::{AppState, authenticate};
use crate::http::state::HttpServer;
use crate::with_routes;

pub(crate) mod attic;
mod bucket;
mod builds;
mod caches;
mod cluster;
mod members;
mod mesh;
mod paths;
mod pins;
mod probes;
mod push;
mod sharing;
mod state;
mod tokens;

type Handler = MethodRouter<Arc<HttpServer>>;

macro_rules! bind_handlers {
    ($($module:ident $section:literal {$(
        $(#[doc = $summary:literal])*
        $method:ident $path:literal => $name:ident $arguments:tt $(-> $reply:ty)? $(, $option:ident $values:tt)*;
    )*})*) => {
        fn handlers() -> Vec<(&'static ApiRoute, Handler)> {
            vec![$($((&routes::$name, on(MethodFilter::$method, $module::$name))),*),*]
        }
    };
}

with_routes!(bind_handlers);

pub(super) fn router(server: &Arc<HttpServer>) -> Router {
    let mut router = Router::new();
    for (route, handler) in handlers() {
        let admission = from_fn_with_state((Arc::clone(server), route), admit);
        router = router.route(&route.absolute_path(), handler.route_layer(admission));
    }
    router
        .fallback(no_such_route)
        .method_not_allowed_fallback(no_such_method)
        .with_state(Arc::clone(server))
}

async fn no_such_route(server: AppState, request: Request) -> Failure {
    let failure = Failure::new(ErrorKind::NotFound, "no such route");
    refuse_undeclared(&server, &request, failure)
}

async fn no_such_method(server: AppState, request: Request) -> Failure {
    let failure = Failure::new(ErrorKind::MethodNotAllowed, "no such method on this route");
    refuse_undeclared(&server, &request, failure)
}

/// Only the admin learns which routes the node's own API lacks.
fn refuse_undeclared(server: &HttpServer, request: &Request, failure: Failure) -> Failure {
    if !request.uri().path().starts_with(PREFIX) {
        return failure;
    }
    let caller = authenticate(server, request.headers());
    require_admin(server, &caller).err().unwrap_or(failure)
}
