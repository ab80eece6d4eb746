/** Runs for so many seconds. The Java agent measures its JVM. */
class Program {
    public static void main(String[] arguments) throws InterruptedException {
        Thread.sleep(1000L * Integer.parseInt(arguments[0]));
    }
}
