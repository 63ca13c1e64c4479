import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.nio.charset.StandardCharsets;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;

/**
 * Runs the benchmark's workloads with Redisson, Curator or ShedLock.
 *
 * <pre>echo 'redisson free 64 2000' | java Clients URL</pre>
 *
 * <p>bench/clients/README.md describes the requests and the replies.
 */
public final class Clients {
    private Clients() {}

    public static void main(String[] arguments) {
        // The libraries' threads would keep the process alive, so it exits explicitly.
        try {
            serve(arguments[0]);
            System.exit(0);
        } catch (Exception error) {
            error.printStackTrace();
            System.exit(1);
        }
    }

    private static void serve(String url) throws Exception {
        // The clients stay connected between requests, so that one request can warm them up for the next.
        Map<String, List<Libraries.Client>> connected = new HashMap<>();
        BufferedReader input = new BufferedReader(new InputStreamReader(System.in, StandardCharsets.UTF_8));
        for (String line = input.readLine(); line != null; line = input.readLine()) {
            String[] words = line.split(" ");
            String library = words[0];
            Workload workload = Workload.named(words[1]);
            int tasks = Integer.parseInt(words[2]);
            int needed = workload.clients(tasks);
            List<Libraries.Client> clients = connected.computeIfAbsent(library, name -> new ArrayList<>());
            while (clients.size() < needed) {
                clients.add(Libraries.connect(library, url));
            }
            new Round(workload, Long.parseLong(words[3])).run(clients.subList(0, needed), tasks);
        }
    }
}
