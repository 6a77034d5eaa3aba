import java.io.*;
import java.util.*;
import org.apache.hadoop.conf.Configuration;
import org.apache.hadoop.fs.*;
import org.apache.hadoop.hdfs.MiniDFSCluster;
import org.apache.kafka.clients.admin.Admin;
import org.apache.kafka.clients.producer.*;
import org.apache.kafka.common.serialization.StringSerializer;
import org.apache.storm.*;
import org.apache.storm.hdfs.bolt.HdfsBolt;
import org.apache.storm.hdfs.bolt.format.*;
import org.apache.storm.hdfs.bolt.rotation.NoRotationPolicy;
import org.apache.storm.hdfs.bolt.sync.CountSyncPolicy;
import org.apache.storm.kafka.spout.*;
import org.apache.storm.topology.TopologyBuilder;
import org.apache.storm.tuple.Fields;

/** Copies a topic into Hadoop's file system with Storm, at least once, and reads the files. */
public class Job {
    static final int COUNT = 10_000;

    public static void main(String[] args) {
        try {
            copy(args[0], args[1]);
        } catch (Throwable error) {
            error.printStackTrace();
            Runtime.getRuntime().halt(1);
        }
        // Storm and Hadoop have threads that would keep the process alive.
        Runtime.getRuntime().halt(0);
    }

    static void copy(String servers, String directory) throws Exception {
        Map<String, Object> settings = Map.of("bootstrap.servers", servers);
        var sent = new HashSet<String>();
        try (var producer =
                 new KafkaProducer<>(settings, new StringSerializer(), new StringSerializer())) {
            for (int number = 0; number < COUNT; number++) {
                sent.add("line " + number);
                producer.send(new ProducerRecord<>("lines", "" + number, "line " + number));
            }
        }
        var hdfs = new MiniDFSCluster.Builder(new Configuration(), new File(directory)).build();

        var topology = new TopologyBuilder();
        topology.setSpout("kafka", new KafkaSpout<>(KafkaSpoutConfig.builder(servers, "lines")
            .setProp("group.id", "storm").setOffsetCommitPeriodMs(500).build()));
        topology.setBolt("hdfs", new HdfsBolt().withFsUrl(hdfs.getURI().toString())
            .withFileNameFormat(new DefaultFileNameFormat().withPath("/lines/"))
            .withRecordFormat(new DelimitedRecordFormat().withFields(new Fields("value")))
            .withRotationPolicy(new NoRotationPolicy())
            .withSyncPolicy(new CountSyncPolicy(1000)).withTickTupleIntervalSeconds(1))
            .shuffleGrouping("kafka");
        new LocalCluster().submitTopology("copy", new Config(), topology.createTopology());

        // The spout commits an offset only when the bolt has synced the lines before it.
        try (var admin = Admin.create(settings)) {
            while (admin.listConsumerGroupOffsets("storm").partitionsToOffsetAndMetadata().get()
                .values().stream().mapToLong(it -> it.offset()).sum() < COUNT) {
                Thread.sleep(500);
            }
        }
        var lines = new ArrayList<String>();
        for (var file : hdfs.getFileSystem().listStatus(new Path("/lines"))) {
            var input = new InputStreamReader(hdfs.getFileSystem().open(file.getPath()));
            new BufferedReader(input).lines().forEach(lines::add);
        }
        if (!sent.equals(new HashSet<>(lines))) throw new AssertionError(lines.size() + " lines");
        System.out.println("result: all " + COUNT + " records are in HDFS, in " + lines.size() + " lines");
    }
}
