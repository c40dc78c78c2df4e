//! The file of an experiment, and the description that one combination of its swept values gives.

use serde::{Deserialize, de::IgnoredAny};
use toml::{
    Spanned,
    de::{DeTable, DeValue, Deserializer, ValueDeserializer},
};

use crate::{
    faults::scenario::{FaultTable, TomlValue, VALUED_TYPES},
    files::TomlError,
};

/// The file without its sweep. Values are parsed later, when those of the sweep have replaced them.
#[derive(Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Description {
    pub(super) title: Option<String>,
    pub(super) repetitions: Option<TomlValue>,
    pub(super) seed: Option<TomlValue>,
    pub(super) paper: Option<Spanned<String>>,
    #[serde(default)]
    pub(super) require: Vec<Spanned<String>>,
    #[serde(default)]
    pub(super) cluster: ClusterTable,
    #[serde(default)]
    pub(super) workload: WorkloadTable,
    #[serde(default)]
    pub(super) fault: Vec<FaultTable>,
    /// It is read separately. This field makes an error list it among the valid keys.
    #[serde(rename = "sweep")]
    _sweep: Option<IgnoredAny>,
}

#[derive(Clone, Default, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
pub(super) struct ClusterTable {
    pub(super) nodes: Option<TomlValue>,
    pub(super) nat: Option<TomlValue>,
    pub(super) random_ports: Option<TomlValue>,
    pub(super) secret: Option<TomlValue>,
    pub(super) program: Option<TomlValue>,
    /// Each with its dotted key. They are read separately, because any key is allowed.
    #[serde(skip)]
    pub(super) settings: Vec<(String, TomlValue)>,
    #[serde(rename = "settings")]
    _settings: Option<IgnoredAny>,
}

#[derive(Clone, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct WorkloadTable {
    #[serde(rename = "type")]
    pub(super) kind: Option<Spanned<String>>,
    pub(super) count: Option<TomlValue>,
    pub(super) rate: Option<TomlValue>,
    pub(super) size: Option<TomlValue>,
    pub(super) writers: Option<TomlValue>,
    pub(super) timeout: Option<TomlValue>,
    pub(super) slow: Option<TomlValue>,
    pub(super) lag: Option<TomlValue>,
    pub(super) protection: Option<TomlValue>,
}

/// A key of `[sweep]` with its values.
pub(super) struct SweptKey {
    pub(super) key: String,
    pub(super) values: Vec<TomlValue>,
}

impl Description {
    /// Reads a file, and returns its swept keys in their order.
    pub(super) fn read(text: &str) -> Result<(Self, Vec<SweptKey>), TomlError> {
        let mut root = DeTable::parse(text)?;
        let sweep = root.get_mut().remove("sweep");
        let mut settings = None;
        if let Some(DeValue::Table(cluster)) =
            root.get_mut().get_mut("cluster").map(Spanned::get_mut)
        {
            settings = cluster.remove("settings");
        }
        let mut description = Self::deserialize(Deserializer::from(root))?;
        description.cluster.settings = leaves(settings)?;
        let swept = leaves(sweep)?.into_iter().map(|(key, list)| {
            let values = list
                .get_ref()
                .as_array()
                .filter(|values| !values.is_empty());
            let values = values.ok_or_else(|| {
                TomlError::new(
                    list.span(),
                    format!("`{key}` needs a list of values, such as [10, 20]"),
                )
            })?;
            let values = values
                .iter()
                .map(|value| Spanned::new(list.span(), value.clone()))
                .collect();
            Ok(SweptKey { key, values })
        });
        Ok((description, swept.collect::<Result<_, TomlError>>()?))
    }

    /// Sets one value of each swept key.
    pub(super) fn set_all(
        &mut self,
        swept: &[SweptKey],
        values: &[&TomlValue],
    ) -> Result<(), TomlError> {
        let mut pairs = Vec::from_iter(swept.iter().zip(values));
        // A swept delay adds the fault to which the jitter belongs.
        pairs.sort_by_key(|(swept, _)| swept.key == "jitter");
        let mut pairs = pairs.into_iter();
        pairs.try_for_each(|(swept, value)| self.set(&swept.key, (*value).clone()))
    }

    /// A key that is not one of the cluster, the workload or a fault is a setting of the daemon.
    fn set(&mut self, key: &str, value: TomlValue) -> Result<(), TomlError> {
        match key {
            "jitter" => return self.set_jitter(value),
            "nodes" => self.cluster.nodes = Some(value),
            "nat" => self.cluster.nat = Some(value),
            "random-ports" => self.cluster.random_ports = Some(value),
            "secret" => self.cluster.secret = Some(value),
            "program" => self.cluster.program = Some(value),
            "count" => self.workload.count = Some(value),
            "rate" => self.workload.rate = Some(value),
            "size" => self.workload.size = Some(value),
            "writers" => self.workload.writers = Some(value),
            "timeout" => self.workload.timeout = Some(value),
            "slow" => self.workload.slow = Some(value),
            "lag" => self.workload.lag = Some(value),
            "protection" => self.workload.protection = Some(value),
            _ if VALUED_TYPES.contains(&key) => return self.set_fault(key, value),
            _ => {
                self.cluster.settings.retain(|(other, _)| other != key);
                self.cluster.settings.push((key.to_owned(), value));
            }
        }
        Ok(())
    }

    fn set_jitter(&mut self, value: TomlValue) -> Result<(), TomlError> {
        let mut delays = self
            .fault
            .iter_mut()
            .filter(|fault| fault.name() == "delay");
        let (Some(delay), None) = (delays.next(), delays.next()) else {
            let message = "`jitter` can be swept only with exactly one fault of the type delay";
            return Err(TomlError::new(value.span(), message));
        };
        delay.jitter = Some(value);
        Ok(())
    }

    /// Replaces the value of the fault of a type, or adds one for all nodes.
    fn set_fault(&mut self, kind: &str, value: TomlValue) -> Result<(), TomlError> {
        match self
            .fault
            .iter()
            .filter(|fault| fault.name() == kind)
            .count()
        {
            0 => self
                .fault
                .push(FaultTable::new(Spanned::new(value.span(), kind.to_owned()))),
            1 => {}
            _ => {
                return Err(TomlError::new(
                    value.span(),
                    format!("`{kind}` cannot be swept: several faults have this type"),
                ));
            }
        }
        let fault = self.fault.iter_mut().find(|fault| fault.name() == kind);
        if let Some(main) = fault.and_then(FaultTable::main_value) {
            *main = Some(value);
        }
        Ok(())
    }
}

/// Returns the values in a table and in its tables, each with its dotted key, in the order of the file.
fn leaves(table: Option<Spanned<DeValue<'_>>>) -> Result<Vec<(String, TomlValue)>, TomlError> {
    if let Some(other) = table.as_ref().filter(|table| !table.get_ref().is_table()) {
        return Err(TomlError::new(other.span(), "expected a table"));
    }
    let mut pending = Vec::from_iter(table.map(|table| (Vec::new(), table)));
    let mut found = Vec::new();
    while let Some((path, value)) = pending.pop() {
        if let DeValue::Table(inner) = value.get_ref() {
            let with_name = |name: &str| [&path[..], &[name.to_owned()]].concat();
            pending.extend(
                inner
                    .iter()
                    .map(|(name, value)| (with_name(name.get_ref()), value.clone())),
            );
        } else {
            let span = value.span();
            let value = toml::Value::deserialize(ValueDeserializer::from(value))?;
            found.push((path.join("."), Spanned::new(span, value)));
        }
    }
    found.sort_by_key(|(_, value)| value.span().start);
    for (at, (key, value)) in found.iter().enumerate() {
        if found[..at].iter().any(|(earlier, _)| earlier == key) {
            return Err(TomlError::new(
                value.span(),
                format!("duplicate key `{key}`"),
            ));
        }
    }
    Ok(found)
}
