//! The IngressClass and the GatewayClass `coracle`.
//!
//! The IngressClass is never marked as the default. Admission would write it into every new Ingress, also into those that are meant
//! for a controller which is installed a moment later.

use coracle_apimachinery::client::{ApiError, Client, Resource};
use coracle_apimachinery::json::text_at;
use coracle_ingress_state::Source;
use coracle_routes::table::Name;
use coracle_routes::{CLASS, CONTROLLER, Kind};
use serde_json::{Value, json};

use crate::records;

/// Each kind with the field that names its controller. The IngressClass is last: [`exists`] relies on that.
const KINDS: [(Kind, &str); 2] = [(Kind::GatewayClass, "controllerName"), (Kind::IngressClass, "controller")];

fn resource(kind: Kind) -> Resource {
    records::resource(kind, &Value::Null)
}

/// Creates the classes that are missing. One of the same name that exists is never changed.
pub(crate) async fn create(client: &Client, source: &Source) -> Result<(), ApiError> {
    let name = Name::new("", CLASS);
    for (kind, field) in KINDS.into_iter().rev() {
        if (kind == Kind::IngressClass || source.is_served(kind)) && source.objects().get(kind, &name).is_none() {
            let mut class = records::new(&resource(kind), &name);
            class["spec"] = json!({field: CONTROLLER});
            records::write(client, &resource(kind), &class).await?;
        }
    }
    Ok(())
}

/// Whether the controller has run in this cluster since [`remove`] last completed.
pub(crate) async fn exists(client: &Client) -> Result<bool, ApiError> {
    let class = records::read(client, &resource(Kind::IngressClass), &Name::new("", CLASS)).await?;
    Ok(class.is_some_and(|class| text_at(&class, "/spec/controller") == CONTROLLER))
}

/// Deletes the classes that [`create`] makes.
pub(crate) async fn remove(client: &Client, source: &Source) -> Result<(), ApiError> {
    let name = Name::new("", CLASS);
    for (kind, field) in KINDS {
        if source.objects().get(kind, &name).is_some_and(|class| class["spec"][field] == CONTROLLER) {
            records::remove(client, &resource(kind), &name).await?;
        }
    }
    Ok(())
}
