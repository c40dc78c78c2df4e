//! The list of routes, from which both the router and the OpenAPI document are built.

use std::sync::{Arc, LazyLock};

use axum::{
    Router,
    handler::Handler,
    middleware::from_fn_with_state,
    routing::{self, MethodRouter},
};

use super::{
    openapi::{self, HandlerSignature, Operation},
    parameters::{self, ParameterNames},
    routes::Api,
};

/// Routes below `/v1`.
pub(super) struct Routes<S = Api>(Vec<(Operation, MethodRouter<S>)>);

impl<S> Default for Routes<S> {
    fn default() -> Self {
        Self(Vec::new())
    }
}

macro_rules! methods {
    ($($method:ident),*) => {$(
        /// Adds a route. The summary in snake case is its id, and a function name in generated clients, so it must not change.
        pub(super) fn $method<H, T, A>(mut self, path: &str, handler: H, summary: &'static str) -> Self
        where
            H: Handler<T, S> + HandlerSignature<A>,
            T: 'static,
        {
            let operation = Operation {
                method: stringify!($method),
                path: format!("/v1{path}"),
                summary,
                describe: H::describe,
                parameters: H::parameters,
            };
            self.0.push((operation, routing::$method(handler)));
            self
        }
    )*};
}

impl<S: Clone + Send + Sync + 'static> Routes<S> {
    methods!(get, post, put, patch, delete);

    pub(super) fn merge(mut self, other: Self) -> Self {
        self.0.extend(other.0);
        self
    }

    pub(super) fn into_router(self) -> Router<S> {
        let routes = self.0.into_iter();
        routes.fold(Router::new(), |router, (operation, handler)| {
            let names = Arc::new(LazyLock::new(operation.parameters));
            let check = from_fn_with_state(names, parameters::check);
            router.route(&operation.path, handler.route_layer(check))
        })
    }

    /// Returns the parameters of each route.
    pub(super) fn parameters(&self) -> impl Iterator<Item = ParameterNames> {
        self.0.iter().map(|(operation, _)| (operation.parameters)())
    }

    /// Returns the OpenAPI document.
    pub(super) fn document(&self) -> serde_json::Value {
        openapi::document(self.0.iter().map(|(operation, _)| operation))
    }
}
