import java.io.IOException;
import java.net.URI;
import java.net.http.HttpClient;
import java.net.http.HttpRequest;
import java.net.http.HttpResponse;
import java.util.ArrayList;
import java.util.List;

/** Runs the tool {@code annals} for one test. */
final class Annals implements AutoCloseable {
    final String bootstrapServers;
    private final Process server;
    private final URI faults;

    Annals(String... options) throws IOException {
        var command = new ArrayList<>(List.of("annals", "serve", "--in-memory", "--faults"));
        command.addAll(List.of(options));
        server = new ProcessBuilder(command).redirectError(ProcessBuilder.Redirect.DISCARD).start();
        faults = URI.create(server.inputReader().readLine());
        bootstrapServers = server.inputReader().readLine().replace("kafka://", "");
    }

    void fault(String json) throws IOException, InterruptedException {
        var request = HttpRequest.newBuilder(faults).POST(HttpRequest.BodyPublishers.ofString(json));
        var response = HttpClient.newHttpClient().send(request.build(), HttpResponse.BodyHandlers.ofString());
        if (response.statusCode() != 200) throw new IOException(response.body());
    }

    @Override
    public void close() {
        server.destroy();
    }
}
