//! SQL over topics. DataFusion sees a topic as a table, and reads only the partitions, offsets and
//! times that a query asks for.
//!
//!     cd examples/programs/sql && cargo run
//!
//! The first build takes some minutes, so this program is in no workspace with the others.

use annals::{Broker, Partition, Record, Records, Timestamp, Topic, TopicOptions};
use arrow::array::{AsArray, Int64Array, RecordBatch, StringArray, TimestampMillisecondArray};
use arrow::compute::kernels::cast_utils::string_to_timestamp_nanos;
use arrow::datatypes::{DataType, Field, Int64Type, Schema, SchemaRef, TimeUnit};
use async_trait::async_trait;
use datafusion::catalog::{Session, TableProvider};
use datafusion::common::{DataFusionError, Result, ScalarValue};
use datafusion::execution::{SendableRecordBatchStream, TaskContext};
use datafusion::logical_expr::{
    BinaryExpr, Expr, Operator, TableProviderFilterPushDown, TableType,
};
use datafusion::physical_plan::ExecutionPlan;
use datafusion::physical_plan::stream::RecordBatchStreamAdapter;
use datafusion::physical_plan::streaming::{PartitionStream, StreamingTableExec};
use datafusion::prelude::SessionContext;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

const FLIGHTS: &str = include_str!("../../../data/flights-2013-01.csv");

/// A topic whose values are lines of CSV.
#[derive(Debug)]
struct TopicTable {
    topic: Topic,
    /// The fields of the values, and then `_partition`, `_offset`, `_time` and `_key`.
    schema: SchemaRef,
}

impl TopicTable {
    fn new(topic: Topic, header: &str) -> Self {
        let mut fields: Vec<_> = header
            .split(',')
            .map(|name| Field::new(name, DataType::Utf8, true))
            .collect();
        fields.push(Field::new("_partition", DataType::Int64, false));
        fields.push(Field::new("_offset", DataType::Int64, false));
        fields.push(Field::new(
            "_time",
            DataType::Timestamp(TimeUnit::Millisecond, None),
            false,
        ));
        fields.push(Field::new("_key", DataType::Utf8, true));
        Self {
            topic,
            schema: Arc::new(Schema::new(fields)),
        }
    }
}

/// The smallest and the largest value of a column that the conditions allow.
fn limits(conditions: &[Expr], column: &str) -> (i64, i64) {
    let (mut least, mut most) = (i64::MIN, i64::MAX);
    for condition in conditions {
        let Expr::BinaryExpr(BinaryExpr { left, op, right }) = condition else {
            continue;
        };
        let (Expr::Column(found), Expr::Literal(literal, _)) = (&**left, &**right) else {
            continue;
        };
        let (ScalarValue::Int64(Some(value)) | ScalarValue::TimestampMillisecond(Some(value), _)) =
            literal
        else {
            continue;
        };
        if found.name() == column && [Operator::Eq, Operator::Gt, Operator::GtEq].contains(op) {
            least = least.max(*value);
        }
        if found.name() == column && [Operator::Eq, Operator::Lt, Operator::LtEq].contains(op) {
            most = most.min(*value);
        }
    }
    (least, most)
}

#[async_trait]
impl TableProvider for TopicTable {
    fn schema(&self) -> SchemaRef {
        self.schema.clone()
    }

    fn table_type(&self) -> TableType {
        TableType::Base
    }

    /// DataFusion checks all conditions again, so it does not matter if the scan returns extra
    /// records.
    fn supports_filters_pushdown(
        &self,
        conditions: &[&Expr],
    ) -> Result<Vec<TableProviderFilterPushDown>> {
        Ok(vec![TableProviderFilterPushDown::Inexact; conditions.len()])
    }

    async fn scan(
        &self,
        _: &dyn Session,
        columns: Option<&[usize]>,
        conditions: &[Expr],
        limit: Option<usize>,
    ) -> Result<Arc<dyn ExecutionPlan>> {
        let columns: Vec<_> = columns.map_or_else(
            || (0..self.schema.fields().len()).collect(),
            <[usize]>::to_vec,
        );
        let schema = Arc::new(self.schema.project(&columns)?);
        let [partitions, offsets, times] =
            ["_partition", "_offset", "_time"].map(|column| limits(conditions, column));
        let mut scans: Vec<Arc<dyn PartitionStream>> = Vec::new();
        for number in 0..self.topic.partition_count() {
            let log = self.topic.partition(number).map_err(external)?;
            let mut range = log.log_start_offset()..log.log_end_offset();
            if !(partitions.0..=partitions.1).contains(&number.into()) {
                range.end = range.start;
            }
            // Times need not be in order, so only the lower bound can be looked up.
            let first = log
                .offset_for_time(Timestamp::from_millis(times.0))
                .map_err(external)?
                .unwrap_or(range.end);
            range.start = range
                .start
                .max(first)
                .max(u64::try_from(offsets.0).unwrap_or(0));
            range.end = range
                .end
                .min(u64::try_from(offsets.1).map_or(0, |last| last.saturating_add(1)));
            let (table, schema, columns) = (self.schema.clone(), schema.clone(), columns.clone());
            scans.push(Arc::new(Scan {
                log,
                partition: number.into(),
                range,
                table,
                columns,
                schema,
            }));
        }
        Ok(Arc::new(StreamingTableExec::try_new(
            schema, scans, None, None, false, limit,
        )?))
    }
}

/// Reads a range of a partition.
#[derive(Clone, Debug)]
struct Scan {
    log: Partition,
    partition: i64,
    range: Range<u64>,
    table: SchemaRef,
    /// The columns of the table that the query needs.
    columns: Vec<usize>,
    schema: SchemaRef,
}

impl PartitionStream for Scan {
    fn schema(&self) -> &SchemaRef {
        &self.schema
    }

    fn execute(&self, _: Arc<TaskContext>) -> SendableRecordBatchStream {
        let scan = self.clone();
        let reader =
            (!self.range.is_empty()).then(|| self.log.read(self.range.start).until(self.range.end));
        let batches = reader
            .into_iter()
            .flatten()
            .map(move |records| scan.batch(&records.map_err(external)?));
        Box::pin(RecordBatchStreamAdapter::new(
            self.schema.clone(),
            futures::stream::iter(batches),
        ))
    }
}

impl Scan {
    fn batch(&self, records: &Records) -> Result<RecordBatch> {
        let text: Vec<u8> = records
            .iter()
            .flat_map(|record| [record.value(), b"\n"])
            .flatten()
            .copied()
            .collect();
        let fields = Schema::new(self.table.fields()[..self.table.fields().len() - 4].to_vec());
        let mut decoder = arrow::csv::ReaderBuilder::new(Arc::new(fields))
            .with_batch_size(records.len())
            .build_decoder();
        decoder.decode(&text)?;
        let mut columns = decoder
            .flush()?
            .map_or_else(Vec::new, |values| values.columns().to_vec());
        columns.push(Arc::new(Int64Array::from_value(
            self.partition,
            records.len(),
        )));
        columns.push(Arc::new(Int64Array::from_iter_values(
            records.iter().map(|record| record.offset() as i64),
        )));
        let times = records.iter().map(|record| record.timestamp().as_millis());
        columns.push(Arc::new(TimestampMillisecondArray::from_iter_values(times)));
        columns.push(Arc::new(StringArray::from_iter(
            records
                .iter()
                .map(|record| record.key().map(String::from_utf8_lossy)),
        )));
        Ok(RecordBatch::try_new(self.table.clone(), columns)?.project(&self.columns)?)
    }
}

fn external(error: annals::Error) -> DataFusionError {
    DataFusionError::External(Box::new(error))
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
    let directory = std::env::temp_dir().join(format!("annals-sql-{}", std::process::id()));
    let broker = Broker::open(&directory)?;
    let topic = broker.create_topic("flights", TopicOptions::new().partitions(3))?;
    let producer = broker.producer().linger(Duration::from_millis(5)).build()?;
    let (header, flights) = FLIGHTS.split_once('\n').expect("the file has a header");
    for flight in flights.lines() {
        let fields: Vec<_> = flight.split(',').collect();
        let time = Timestamp::from_millis(string_to_timestamp_nanos(fields[0])? / 1_000_000);
        producer.send(&topic, Record::new(flight).key(fields[1]).timestamp(time))?;
    }
    producer.close()?;

    let context = SessionContext::new();
    context.register_table("flights", Arc::new(TopicTable::new(topic, header)))?;
    let delays = "SELECT carrier, count(*) AS flights, avg(try_cast(dep_delay AS BIGINT)) AS delay
        FROM flights GROUP BY carrier ORDER BY delay DESC LIMIT 5";
    context.sql(delays).await?.show().await?;

    let expected = flights
        .lines()
        .filter(|flight| *flight >= "2013-01-20" && flight.split(',').nth(4) == Some("JFK"))
        .count();
    let query = "SELECT count(*) FROM flights WHERE _time >= '2013-01-20' AND origin = 'JFK'";
    let found = context.sql(query).await?.collect().await?[0]
        .column(0)
        .as_primitive::<Int64Type>()
        .value(0);
    println!("{found} flights were to leave JFK from 20 January on");
    assert_eq!(found, expected as i64);
    broker.close()?;
    Ok(std::fs::remove_dir_all(directory)?)
}
